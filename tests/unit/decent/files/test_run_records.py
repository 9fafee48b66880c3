"""decent/files/run_records.py: every reader of metrics.jsonl skips the same damaged lines, and uses the others."""

import pytest

from decent.files.run_records import read_evaluations
from decent.run.reporting.metrics import keep_metrics
from scripts.common.run_files import read_run
from tests.support.run_dirs import write_run


@pytest.mark.parametrize(
    "damaged", [b"", b"{", b"\0\0", b"\xff\xfe\xfd", b"[5]", b"null", b"{}", b'{"step": "5"}', b'{"step": Infinity}']
)
def test_all_readers_skip_a_damaged_line(tmp_path, capsys, logged, damaged):
    run = write_run(tmp_path / "run")
    path = run / "metrics.jsonl"
    path.write_bytes(b'{"step": 1}\n' + damaged + b'\n{"step": 9}\n')

    assert list(read_evaluations(run)) == [1, 9]

    assert [record["step"] for record in read_run(run).evaluations] == [1, 9]
    assert f"{path}: line 2 is malformed" in capsys.readouterr().err

    keep_metrics(path, until=9)
    assert path.read_bytes() == b'{"step": 1}\n{"step": 9}\n'
    assert logged == [f"{path}: line 2 is malformed and was removed"]
