"""What decent/files/hub.py keeps out of the log of the Hub's client, which it imports only on first use."""

import os
import subprocess
import sys

import pytest

from tests.support.launcher import ROOT

PROGRAM = """
import contextlib, logging
from decent.files.hub import download_model

with contextlib.suppress(ValueError):
    download_model("someone/gpt2", ["config.json"])
logging.getLogger("huggingface_hub.file_download").warning("Retrying https://user:made-up-password@mirror/gpt2")
"""


@pytest.mark.extended
def test_first_download_of_a_process_already_hides_passwords(tmp_path):
    env = os.environ | {"HF_HOME": str(tmp_path), "HF_HUB_OFFLINE": "1"}
    result = subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, env=env, capture_output=True, text=True)
    assert "Retrying https://mirror/gpt2" in result.stderr
