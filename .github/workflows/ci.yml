name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"

      # The mock GPUs need torch's CPU build, which also saves 5 GB of disk. .ci/run uses .venv.
      - name: Install the packages
        run: |
          python -m venv .venv
          .venv/bin/pip install --no-deps --index-url https://download.pytorch.org/whl/cpu "$(grep -o '^torch==[0-9.]*' requirements.txt)"
          .venv/bin/pip install -r tests/requirements.txt

      # The runner's user is not root, so the tests on emulated networks are skipped.
      - name: Lint, type check and test
        run: bash .ci/run
