"""Types for the values of keys, with their bounds and their error messages."""

import os
import re
import unicodedata
from collections.abc import Callable, Iterable
from typing import Annotated

from pydantic import AfterValidator, Field, GetPydanticSchema, ValidationError, WrapValidator
from pydantic_core import core_schema

_JOINERS = "\N{ZERO WIDTH NON-JOINER}\N{ZERO WIDTH JOINER}"


def one_of(table: Callable[[], Iterable[str]]) -> GetPydanticSchema:
    """Return an annotation that allows the names in a table. It is read when the class is built, which may be later."""
    return GetPydanticSchema(lambda _type, _handler: core_schema.literal_schema(list(table())))


def should_be(expected: str) -> WrapValidator:
    """Return a validator that gives one error for a union type, where Pydantic gives one for each member."""

    def validate(value: object, validate_union: Callable[[object], object]) -> object:
        try:
            return validate_union(value)
        except ValidationError:
            raise ValueError(f"should be {expected}") from None

    return WrapValidator(validate)


def _require_directory_name(name: str) -> str:
    # Many scripts write their vowels as combining marks, and some words need a joiner. Neither counts as a letter.
    letters = "".join(char for char in name if unicodedata.category(char)[0] != "M" and char not in _JOINERS)
    if not re.fullmatch(r"\w[\w.-]*", letters):  # This excludes ".." and "/".
        raise ValueError("should be a directory name of letters, digits and . _ - (log_dir and data_dir take any path)")
    return name


def expand_home(path: str) -> str:
    """Return the path with a leading ~ expanded, as a shell would. Environment variables are refused."""
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        home = expanded.split("/")[0]
        raise ValueError(f"{home} is not the home directory of a user: write ./{home} for a directory of that name")
    if variable := re.search(r"\$(\w+|{\w+})", path):
        raise ValueError(f"{variable[0]} is not expanded here: write the full path, or let the shell expand it")
    return expanded


Count = Annotated[int, Field(ge=1)]
Length = Annotated[int, Field(ge=1, le=10**18)]
Number = Annotated[int, Field(ge=0)]
Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Timeout = Annotated[float, Field(gt=0, le=1e6)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Name = Annotated[str, AfterValidator(_require_directory_name)]
PathText = Annotated[str, AfterValidator(expand_home)]
