"""Errors as HTTP's statuses and as problem details (RFC 9457). Pure."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from zbroker import errors
from zbroker.errors import InvalidRequest, ZBrokerError

MEDIA_TYPE = "application/problem+json"
RETRY_AFTER_S = 1

_STATUSES: dict[type[ZBrokerError], int] = {
    errors.InvalidRequest: 400,
    errors.InvalidTimestamp: 400,
    errors.InvalidTopic: 400,
    errors.OffsetOutOfRange: 400,
    errors.KeyRefused: 401,
    errors.Forbidden: 403,
    errors.UnknownPartition: 404,
    errors.UnknownTopic: 404,
    errors.Conflict: 412,
    errors.MessageTooLarge: 413,
    errors.InvalidRecord: 422,
    errors.BufferFull: 429,
    errors.Overloaded: 429,
}
"""Any other error is the cluster's, and not the request's: 503."""


class HttpError(InvalidRequest):
    """A request that is wrong in a way that only HTTP has a status for."""

    def __init__(self, status: int, message: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers or {}


def status_of(error: ZBrokerError) -> int:
    """Returns an error's status. Only 504 leaves open whether a write was made."""
    if isinstance(error, HttpError):
        return error.status
    if error.outcome_unknown:
        return 504
    return _STATUSES.get(type(error), 503)


def headers_of(error: ZBrokerError) -> Mapping[str, str]:
    """Returns the headers that tell a client what to do next."""
    if isinstance(error, HttpError):
        return error.headers
    status = status_of(error)
    if status == 401:
        return {"www-authenticate": 'Basic realm="zbroker", charset="UTF-8"'}
    if status in (429, 503):
        return {"retry-after": str(RETRY_AFTER_S)}
    return {}


def problem_of(error: ZBrokerError) -> dict[str, Any]:
    """Returns the body of an error's answer."""
    status = status_of(error)
    detail = str(error).encode(errors="backslashreplace").decode()
    if error.outcome_unknown:
        advice = error.details.get("http_advice", "the write may have been made, so repeating it can store it twice")
        detail += f"; {advice}"
    problem = {
        "title": HTTPStatus(status).phrase,
        "status": status,
        "code": error.code,
        "detail": detail,
        "outcome_unknown": error.outcome_unknown,
    }
    if isinstance(error, errors.InvalidRecord) and "cause" in error.details:
        problem["field"] = error.details["field"]
        problem["cause"] = error.details["cause"]
    return problem
