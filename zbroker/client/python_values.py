"""Converts the values of NumPy, pandas and pydantic to Python's own, for clients and stream apps.

Their types are known by their modules, if the program has imported those. zbroker needs none of them.
"""

from __future__ import annotations

import sys
from typing import Any

FRAME_ADVICE = (
    'pass its rows: `frame.to_dict("records")` in pandas (after `reset_index()` to keep the index), '
    "`frame.to_dicts()` in Polars, or `table.to_pylist()` in Arrow"
)


def is_numpy(kind: type) -> bool:
    """Whether a type is one of NumPy's scalars or arrays."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and issubclass(kind, (numpy.generic, numpy.ndarray))


def from_numpy(value: Any) -> Any:
    """A scalar of NumPy as Python's own, and an array as a list. Any other value stays as it is."""
    if not is_numpy(type(value)):
        return value
    if value.dtype.kind in "Mmf" or value.dtype.names:
        value = value.astype(_python_dtype(value.dtype))
    return value.tolist()


def _python_dtype(dtype: Any) -> Any:
    """Returns the dtype from which `tolist` makes Python's times and floats, also in a structured array's fields."""
    if dtype.names:
        return [(name, _python_dtype(dtype[name])) for name in dtype.names]
    if dtype.kind in "Mm":  # nanoseconds would become bare numbers
        return f"{dtype.kind}8[us]"
    return float if dtype.kind == "f" else dtype


def from_pandas(value: Any) -> Any:
    """Returns a time or a duration of pandas as Python's own, and None for NaT and NA. Other values stay unchanged."""
    pandas = sys.modules.get("pandas")
    if pandas is None:
        return value
    if value is pandas.NaT or value is pandas.NA:
        return None
    if isinstance(value, pandas.Timestamp):
        return value.to_pydatetime(warn=False)
    if isinstance(value, pandas.Timedelta):
        return value.to_pytimedelta()
    return value


def to_python(value: Any) -> Any:
    """Returns a value of NumPy or pandas as Python's own. Other values stay unchanged."""
    return from_pandas(from_numpy(value))


def is_model(kind: Any) -> bool:
    """Returns whether a type is a pydantic model."""
    pydantic = sys.modules.get("pydantic.main")
    return pydantic is not None and type(kind) is not type and isinstance(kind, type(pydantic.BaseModel))


def from_model(value: Any, mode: str = "json") -> Any:
    """Returns the content of a pydantic model, under the names by which the model reads it again."""
    try:
        return value.model_dump(mode=mode, by_alias=True)
    except ValueError:  # a field that pydantic cannot write, such as an array
        return value.model_dump(by_alias=True)


def is_frame(value: object) -> bool:
    """Returns whether a value is a table of pandas, Polars or Arrow. Iterating over such a table yields no rows."""
    return hasattr(type(value), "columns") and hasattr(type(value), "shape")
