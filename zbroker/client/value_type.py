"""The type parameter of records, jobs, consumers and workers, as in `Record[Ride]`."""

from __future__ import annotations

from types import GenericAlias
from typing import TYPE_CHECKING, Any, Generic, TypeVar

if TYPE_CHECKING:
    import typing_extensions  # type checkers bring their own copy; `typing` has defaults only from Python 3.13 on

    Value = typing_extensions.TypeVar("Value", covariant=True, default=Any)
    """With the default, a bare `Record` is a complete annotation."""

    class HasValues(Generic[Value]):
        """A class that takes the type of its values in brackets."""

        __slots__ = ()

else:
    Value = TypeVar("Value", covariant=True)

    class HasValues:
        """Does without `Generic`, with which Python would refuse a program's `class Own(Generic[T], Consumer)`."""

        __slots__ = ()
        __parameters__ = (Value,)

        def __class_getitem__(cls, value_type):
            if issubclass(cls, Generic):  # such a subclass has its own parameters
                return super().__class_getitem__(value_type)
            return GenericAlias(cls, value_type)
