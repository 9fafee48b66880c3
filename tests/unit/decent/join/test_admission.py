"""decent/join/admission.py: the advice for a machine whose software differs from the run's."""

import pytest
import torch

from decent.join.admission import advise_on_torch_version

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("version", "hip", "is_on_pypi"), [("2.13.0", None, True), ("2.13.0", "7.2", False), ("2.12.0a0", None, False)]
)
def test_pip_is_advised_only_for_a_torch_that_it_would_find(monkeypatch, version, hip, is_on_pypi):
    monkeypatch.setattr(torch.version, "hip", hip)
    assert ("pip install" in advise_on_torch_version(version)) == is_on_pypi
