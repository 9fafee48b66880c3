"""What environment.sh needs to know about the torch of the Python that runs this file.

    python installed_torch.py keep PIN           # print the version that replaces the pinned one, if any
    python installed_torch.py share DIRECTORY    # let that virtual environment use this Python's GPU build, if any

This runs before anything is installed, so it needs only the standard library.
"""

import re
import shlex
import sys
from importlib.metadata import Distribution, distributions
from pathlib import Path

OLDEST_SUPPORTED = "2.10"  # as in pyproject.toml


def find_kept_version(torch: Distribution, pin: str) -> str:
    """Return the version of the user's supported GPU build, or of any build newer than the pin, and otherwise ""."""
    if _is_supported(torch) and not _is_from_scripts(torch) and _is_gpu_build():
        return torch.version  # With a suffix such as +rocm7.2, pip cannot take another build for it.
    if _release(torch.version) > _release(pin):
        return torch.version.partition("+")[0]
    return ""


def share_gpu_build(torch: Distribution, environment: Path) -> None:
    """Put this Python's packages behind those of a virtual environment, whose pip then leaves them as they are."""
    site_packages = environment / f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
    has_same_python = site_packages.is_dir()
    if not has_same_python or not _is_gpu_build():
        return

    if not _is_supported(torch):
        print(f"torch {torch.version} is older than {OLDEST_SUPPORTED}, so {environment.name} gets the pinned version")
        return

    # torch's libraries may be in other directories than torch, and addsitedir() also follows the .pth files there.
    directories = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]
    directories.append(str(torch.locate_file("")))
    lines = [f"import site; site.addsitedir({directory!a})\n" for directory in dict.fromkeys(directories)]
    (site_packages / "gpu-build.pth").write_text("".join(lines))

    # The build's own torchrun would start this Python, which lacks the environment's packages.
    python = shlex.quote(str(environment / "bin/python"))
    torchrun = environment / "bin/torchrun"
    torchrun.write_text(f'#!/bin/sh\nexec {python} -m torch.distributed.run "$@"\n')
    torchrun.chmod(0o755)
    print(f"{environment.name} uses the installed torch {torch.version}")


def _is_supported(torch: Distribution) -> bool:
    return _release(torch.version) >= _release(OLDEST_SUPPORTED)


def _is_from_scripts(torch: Distribution) -> bool:
    """Return whether this is PyPI's build, whose version has no suffix, in an environment that the scripts created."""
    is_inside = Path(str(torch.locate_file(""))).is_relative_to(sys.prefix)
    return Path(sys.prefix, ".ours").exists() and is_inside and "+" not in torch.version


def _is_gpu_build() -> bool:
    try:
        import torch

        return bool(torch.version.cuda or torch.version.hip)
    except Exception:  # A broken installation can raise anything.
        return False


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def main(command: str, argument: str) -> None:
    torch = next(iter(distributions(name="torch")), None)
    if torch is None:
        return

    if command == "keep":
        print(find_kept_version(torch, pin=argument))
    else:
        share_gpu_build(torch, Path(argument))


if __name__ == "__main__":
    main(*sys.argv[1:])
