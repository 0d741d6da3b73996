"""Remembers under which keys a stage has sent results that may be corrected, so that their withdrawals can follow them.

When a window corrects a result, it first sends a *withdrawal*, which has the result's name and no value. If the program
gives results a new key with `.key()`, the withdrawal has to reach the task that got the earlier result. That key was
computed from the earlier value, so it cannot be computed again. `Routes` stores it.

For example, a machine's hourly count of 5 is sent on under the key `low`. An old record corrects the count to 12, whose
key is `high`. The withdrawal goes to `low`, as stored here, and the correction to `high`.

There are two kinds of results:

- The results of windows and joins have a name, `Origin.result`. Their keys are kept in a `ResultLog` of limited size. A
  result that has left this log is final, and both its withdrawal and its correction are refused.
- The updates of a running total have only a row's id, `Origin.row`, and can change at any age. Their keys are kept
  without a limit, under `r` and the row's id. A row's withdrawal waits until the end of the transaction, and is left
  out if the row's next update goes to the same key, since that update replaces the row anyway.

A correction with another key may reach a later task by another way than the withdrawal, and before it. The withdrawal
must not remove the correction then. So each task that sends a result on adds its own *place*, 8 bytes that identify the
task and the step, to the result's name.
"""

from __future__ import annotations

from operator import attrgetter

import msgspec

from zbroker.streams.events import NO_TIME, Events
from zbroker.streams.operators.base import Context, Links, Operator
from zbroker.streams.operators.corrections import append_withdrawal
from zbroker.streams.operators.result_log import ResultLog, log_names
from zbroker.streams.operators.row_ids import under_key

PREFIX = b"routes/"


def source_of(result: bytes) -> bytes:
    """Returns the key of the window that has named a result.

    The name is that key, followed by a time and a place of 8 bytes each.
    """
    return result[:-16]


def _names(events: Events) -> list[bytes]:
    return log_names(events, [source_of(origin.result) for origin in events.origins])


class Routes(Operator):
    """The last operator in front of a repartition topic, or of a table with new keys. The items of its log are keys."""

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self.log = ResultLog(context, prefix + b"M", self.plan.members_budget)
        self._withdrawn: dict[tuple[bytes, bytes], int] = {}
        """By row and key, the times of the withdrawals that wait for an update which makes them needless."""

    @property
    def takes_any_since(self) -> int | None:
        horizon = self.log.history.horizon
        return horizon if horizon > NO_TIME else None

    def process(self, events: Events, _side: int) -> None:
        if any(map(attrgetter("row"), events.origins)):
            self._send_updates(events.where(attrgetter("is_update")))
            events = events.where(lambda origin: not origin.is_update)
        if not any(map(attrgetter("result"), events.origins)):
            self.emit(events)
            return
        events, names = self.log.admit(events, _names(events))
        origins = list(events.origins)
        admitted, sent = [], []
        for index, origin in enumerate(events.origins):
            if origin.result:
                row = under_key(origin.row, events.keys[index])
                origins[index] = msgspec.structs.replace(origin, result=origin.result + self.plan.place, row=row)
                if not self.context.admit(origins[index], events.values[index]):
                    continue
                if events.keys[index] is not None:
                    sent.append(index)
            admitted.append(index)
        events = msgspec.structs.replace(events, origins=origins)
        if len(sent) == len(events):
            self.log.append(names, events.keys, origins)
            self.emit(events)
            return
        named = events.take(sent)
        self.log.append([names[index] for index in sent], named.keys, named.origins)
        self.emit(events.take(admitted))

    def withdraw(self, events: Events, _side: int) -> None:
        """Sends the withdrawals of named results to each key that these results were sent to."""
        withdrawals = Events()
        for index, keys in self.log.withdraw(events, _names(events)).items():
            origin = events.origins[index]
            for key in dict.fromkeys(keys):
                name, row = origin.result + self.plan.place, under_key(origin.row, key)
                append_withdrawal(withdrawals, key, events.times[index], name, origin.ends_window, row, origin.stamp)
        self.emit(withdrawals)

    def _load_keys(self, events: Events) -> list[bytes]:
        """Loads the keys to which the events' rows were sent. Returns the store's key for each event."""
        stored = [self.prefix + b"r" + origin.row for origin in events.origins]
        self.context.store.load(stored)
        return stored

    def withdraw_rows(self, events: Events) -> None:
        """Forgets the keys of some rows, and keeps a withdrawal for each key until `advance`."""
        values = self.context.store.values
        for stored, time, origin in zip(self._load_keys(events), events.times, events.origins, strict=True):
            for key in values[stored] or ():
                self._withdrawn[origin.row, key] = time
            values[stored] = None

    def _send_updates(self, events: Events) -> None:
        values = self.context.store.values
        admitted, origins = [], []
        for index, stored in enumerate(self._load_keys(events)):
            key, origin = events.keys[index], events.origins[index]
            corrects = (origin.row, key) in self._withdrawn
            sent = msgspec.structs.replace(origin, row=under_key(origin.row, key), corrects=corrects)
            if not self.context.admit(sent, events.values[index]):
                continue
            self._withdrawn.pop((origin.row, key), None)
            if key is not None:
                values[stored] = [*(values[stored] or ()), key]
            admitted.append(index)
            origins.append(sent)
        self.emit(msgspec.structs.replace(events.take(admitted), origins=origins))

    def advance(self, _until: int, limit: int) -> int:
        """Sends the withdrawals that no update has made needless, and trims the log to its budget."""
        withdrawals = Events()
        for (row, key), time in self._withdrawn.items():
            append_withdrawal(withdrawals, key, time, b"", False, under_key(row, key))
        self._withdrawn.clear()
        self.emit(withdrawals)
        done, _ = self.log.history.discard(self.final_until, limit)
        self.log.save()
        return done

    def is_behind(self, _until: int) -> bool:
        return self.log.history.is_full(self.final_until)
