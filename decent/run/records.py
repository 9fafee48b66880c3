"""The records that checkpoints store. Their keys are a file format: add to them, but never rename one."""

from typing import Any, TypedDict

from torch import Tensor

from decent.backend import InFlight


class DataPosition(TypedDict):
    """How far a model has been trained into its data. best_model.pth stores this too."""

    sampling: str  # train.sampling
    order: str  # the dataset and the settings that determine the order of its sequences
    stage: int  # selects one of many independent orders; it is 0 for a model that is trained from scratch
    sequences: int  # how many have been read in this order
    tokens: dict[str, int]  # trained on since step 0, by dataset


class About(TypedDict, total=False):
    """The part of index.json that decides how a run can use a checkpoint, and how long it is kept."""

    backend: str
    optimizer: str
    model: dict[str, Any]  # the sizes, as model_files.sizes_of returns them
    island_size: int
    shares: str  # train.shares
    replicas_are_equal: bool  # as with DDP
    lag_steps: int  # how many steps of progress it costs to resume from a single one of the states
    unscheduled: bool  # saved on a signal or by the timer, not because of log.checkpoint_interval
    left: bool  # an emergency checkpoint, which holds the state of one surviving rank
    permanent: bool  # saved because of log.keep_interval
    loss_is_elevated: bool  # saved while some rank's loss was well above its earlier level
    data_position: DataPosition


class WorkerFile(TypedDict):
    bytes: int
    sha256: str


class Measurements(TypedDict, total=False):
    """The values that one rank has measured at startup, each with the conditions under which it holds."""

    rows: int  # the micro-batch size that fits into its GPU
    rows_setup: str
    shares: tuple[int, ...]  # all ranks' local batch sizes, from train.shares = "auto"
    shares_device: str


class WorkerState(TypedDict, total=False):
    """The contents of worker-NNNNN.pt. The last three keys are stored once per island and disk.

    The exception is an exchange in which every rank of an island has a codec state of its own.
    """

    random: dict[str, Tensor]  # generator states, by device type
    own: Measurements
    model: dict[str, Tensor]
    parts: dict[str, dict[str, Any]]  # the state_dict of the optimizer, the gradient scaler and the log
    in_flight: InFlight
