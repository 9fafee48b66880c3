"""Start several workers on this machine, listening on the loopback interface only.

    python -m decent launch --nproc_per_node=gpu train.py config/gpt2-small.toml
    python -m decent launch --nproc_per_node=4 train.py config/quickstart.toml train.topology=ring

This is torchrun, and it takes torchrun's options (see `torchrun --help`). Plain torchrun listens on every network
interface, even for a single machine, and whoever reaches its port can run code as you. See docs/security.md.
"""

import os
import sys
import tempfile

# The agent keeps its rendezvous in a file, so it opens no port.
LOCAL_RENDEZVOUS = ["--rdzv-backend=c10d", "--rdzv-conf=store_type=file", "--local-addr=127.0.0.1"]

# These options would bring the agent's port back, or wait for machines that cannot connect.
NETWORK_OPTIONS = ("--standalone", "--nnodes", "--node-rank", "--master-addr", "--local-addr", "--rdzv-")


def main(arguments: list[str]) -> int:
    """Replace this process with torchrun. Return 0 after --help, or 2 for invalid arguments."""
    if not arguments or arguments[0] in ("-h", "--help"):
        print(f"usage: decent launch [--nproc_per_node=N] [torchrun options] SCRIPT [arguments]\n\n{__doc__}")
        return 0

    for argument in torchrun_options(arguments):
        if argument.replace("_", "-").startswith(NETWORK_OPTIONS):
            print(
                f"decent launch: {argument} does not apply, because all workers run on this machine: "
                "leave it out, or use torchrun for several machines (docs/start.md)",
                file=sys.stderr,
            )
            return 2

    # With this variable the agent leaves the workers' store to rank 0, which binds it to the loopback interface.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"

    # The file has no name, so nothing is left behind however torchrun ends.
    with tempfile.TemporaryFile() as file:
        os.set_inheritable(file.fileno(), True)
        rendezvous = [*LOCAL_RENDEZVOUS, f"--rdzv-endpoint=/dev/fd/{file.fileno()}"]
        os.execv(sys.executable, [sys.executable, "-m", "torch.distributed.run", *rendezvous, *arguments])


def torchrun_options(arguments: list[str]) -> list[str]:
    """Return the arguments before the script or module. The rest belong to the workers."""
    for index, argument in enumerate(arguments):
        if argument.endswith(".py") or argument in ("-m", "--module"):
            return arguments[:index]
    return arguments


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
