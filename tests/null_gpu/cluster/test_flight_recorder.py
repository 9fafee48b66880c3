"""The flight recorder of torch's NCCL backend can be dumped, and that costs no emergency checkpoint."""

import pytest

from tests.null_gpu.cluster.launches import GOSSIP, TIMEOUT_S, launch
from tests.support.checkpoints import steps_saved
from tests.support.faults import CRASH, at_call, on_rank

pytestmark = [pytest.mark.null_gpu, pytest.mark.timeout(2 * TIMEOUT_S)]

REQUESTS = {
    # This is what torch's watchdog does after an error of NCCL.
    "after an error": """
from torch.distributed import TCPStore
TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])).set("exception_dump", bytes(4))
""",
    # This is the command of docs/troubleshooting.md.
    "through the pipes": """
os.system("for pipe in nccl*.pipe; do echo 1 >$pipe; done")
""",
}


@pytest.mark.parametrize("request_dump", REQUESTS.values(), ids=REQUESTS)
def test_all_ranks_dump_and_the_survivor_still_saves(cluster_launcher, tmp_path, request_dump):
    variables = f"""
import os
os.environ["TORCH_NCCL_DEBUG_INFO_PIPE_FILE"] = "nccl"
os.environ["TORCH_FR_DUMP_TEMP_FILE"] = "{tmp_path}/dump"
"""
    wait_for_dumps = f"""
from pathlib import Path
from tests.support.launcher import wait_until
wait_until(lambda: sum(b"nccl:" in path.read_bytes() for path in Path("{tmp_path}").glob("dump*")) == 2)
time.sleep(2)
"""
    # If the dumps do not appear, this rank exits with 1.
    hang = on_rank(1, at_call(3, "DecentDP.mix", request_dump + wait_for_dumps + CRASH))
    launch(cluster_launcher, tmp_path, GOSSIP, n=2, gpus=2, first=variables + hang, codes=[1, 137])

    assert list(tmp_path.glob("run/checkpoint/step-*-left/index.json"))
    assert set(steps_saved(tmp_path)) <= {2, 3, 4}
