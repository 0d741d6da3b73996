"""`Producer`: sends records to topics, from any thread.

It checks arguments and keeps the path of a record short. The `accumulator` buffers records, the `sender` decides when
they are sent, and the `connection` owns the thread and the sockets.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable
from datetime import datetime
from functools import partial
from os import PathLike, fspath
from time import monotonic
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal

from zbroker.client.base_client import (
    EXIT_TIMEOUT,
    ORPHANS_MAX,
    BaseClient,
    check_transactional_id,
    parse_server_argument,
    require,
    wait_for_orphans,
)
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.latch import check_timeout
from zbroker.client.logger import log
from zbroker.client.network.connection import Connection
from zbroker.client.network.metadata import DEFAULT_MAX_BATCH, MetadataCache
from zbroker.client.network.network_client import NetworkClient
from zbroker.client.pool_workers import finish_before_termination
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.arguments import (
    checked_partition,
    checked_timestamp,
    checked_timestamps,
    to_bytes_list,
    warn_of_unordered,
)
from zbroker.client.producer.batch_appender import BatchEnded
from zbroker.client.producer.bulk_send import BulkSend
from zbroker.client.producer.delivery import Appender, Delivery, DeliveryGroup, OnDelivery, still_being_sent, unsettled
from zbroker.client.producer.late_attempts import LateAttempts
from zbroker.client.producer.partitioner import crc32
from zbroker.client.producer.producer_loop import ProducerLoop
from zbroker.client.producer.sender import SenderSettings
from zbroker.client.producer.transaction import FORKED_TRANSACTIONS, Transaction, Transactions, split_arguments
from zbroker.client.records import Record
from zbroker.client.serializers import (
    Serializer,
    builtin_encoder,
    checked_headers,
    make_serializer,
    not_serializable,
    to_bytes,
)
from zbroker.client.waiter import run, thread_waiter
from zbroker.errors import BufferFull, ClientClosed, InvalidRequest, InvalidTopic, WaitTimedOut, ZBrokerError
from zbroker.protocol.batch import MAX_UNCOMPRESSED
from zbroker.protocol.compression import CODECS, Compression
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.encodings import contradicts, protobuf_mismatch
from zbroker.shared.security.keys import KeyOption, find_key

if TYPE_CHECKING:
    from zbroker.client.outbox.outbox import Outbox

LINGER_MS = 5
WAIT_TIMEOUT = 120.0
"""Seconds after which a wait ends, and a record that is waited for fails, if the program sets no `delivery_timeout`."""
BATCH_BYTES = 512 * 1024
BUFFER_BYTES = 64 << 20
OUTBOX_BYTES = 1 << 30
OUTBOX_BYTES_MIN = 64 << 10
OUTBOX_BUFFER_DIVISOR = 16
"""The buffer is at most `outbox_bytes` divided by this, because its records are saved even if the outbox is full."""
CLOSE_LINGER = 1.0
"""Seconds that sockets have to send what they were given, once the producer is closed."""
TIMEOUT_MAX = 1_000_000
"""Longest timeout in seconds: in milliseconds it has to fit into messages and into the poller's argument."""
FORKED_OUTBOX = (
    "the process forked, and a producer's outbox stays with the parent; open a producer with another file in the child"
)


class Producer(BaseClient):
    """Sends records to topics, in batches. Thread-safe.

        with Producer("localhost:5550") as producer:
            delivery = producer.send("sales", b"17.50", key=b"store-7")
            print(delivery.result(timeout=5).offset)

    In a forked child, the producer starts afresh, and the parent sends the records from before the fork. A producer
    with an `outbox` or a `transactional_id` is closed in the child.

    Args:
        servers: `"host:port"` of one or more nodes, as a list or separated by commas. Defaults to `ZBROKER_SERVERS`,
            then to the servers in the key file, then to `localhost:5550`.
        key: the path of a key file. Defaults to `ZBROKER_KEY`. `""` means no key.
        acks: when a record counts as delivered. With `"all"`, the record must be committed, and retries neither
            duplicate nor reorder records. With `"leader"`, the record must be in the leader's log, and a retry may
            duplicate or reorder it. With `"none"`, the record only has to be passed to the socket.
        linger_ms: milliseconds that a batch waits for more records. Must be less than `delivery_timeout`. A batch is
            sent earlier if it is full, or if you wait for it with `Delivery.result` or `flush`. A batch is sent later
            if five batches of its partition are still unacknowledged, or the link is full. With `linger_ms=0` and
            `acks="all"`, a single record is sent immediately. By default, a batch waits 5 ms, but a producer whose
            records come one at a time sends them without waiting, unless it has an `outbox` or a `transactional_id`.
        batch_bytes: approximate size of a batch; a larger record is sent alone.
        compression: `"none"`, `"lz4"` or `"zstd"`, for each batch as a whole.
        buffer_bytes: the size of the buffer for unacknowledged records. `send` waits while it is full. While a topic
            takes no records, the other topics may use as much again.
        delivery_timeout: a record fails if it is not acknowledged within this many seconds. If a record shares its
            batch with older records, it can fail up to 1/8 of this time earlier. Time in which the process was stopped
            (Ctrl-Z) does not count. By default, a record is retried for as long as the producer lives. It fails after
            120 s only if the program is told at once: in a transaction, or if each record of its batch has an
            `on_delivery` or is being waited for with `result`.
        request_timeout: seconds to wait for a node's answer. After this time, the producer reconnects and sends the
            request again.
        block_on_full: False makes `send` raise `BufferFull` instead of waiting while the buffer is full.
        max_block: the longest that `send` waits for room in the buffer, in seconds. None means no limit.
        serializer: encodes values: `"msgpack"`, `"json"` or a function. A value of None is not encoded.
        key_serializer: encodes keys in the same way.
        client_id: a name for this client's thread and log lines.
        transactional_id: enables `transaction`. The producer connects immediately, and fences any earlier producer with
            the same id, so that the earlier producer can no longer write. Keep the id across restarts, and give each
            running producer its own id.
        transaction_timeout: seconds after which the cluster aborts a transaction that is still open.
        outbox: the path of a file in which records wait until the cluster has them, through outages and reboots. They
            arrive once and in order. A record then counts as delivered when it is flushed to this file: deliveries,
            `flush` and `delivery_timeout` cover only that step, and `drain` waits for the cluster. The producer starts
            to upload immediately. It needs `acks="all"`, no `transactional_id`, and a file of its own.
        outbox_bytes: the size of the outbox. A full outbox, or a full disk, counts as a full buffer.

    Raises:
        InvalidRequest: an argument is invalid, or the outbox is in use or cannot be opened. The constructor does not
            wait for the network.
        UnsupportedVersion: a newer version has written the outbox.
    """

    _is_gapless = False
    _is_loading = False
    _raises_unnoticed = True
    _warns_of_restores = True
    _late_attempts: LateAttempts | None = None
    _outbox: Outbox | None = None
    _transactions: Transactions | None = None

    def __init__(
        self,
        servers: str | Iterable[str] | None = None,
        *,
        acks: Literal["all", "leader", "none"] = "all",
        linger_ms: float | None = None,
        batch_bytes: int = BATCH_BYTES,
        compression: Compression = "none",
        buffer_bytes: int = BUFFER_BYTES,
        delivery_timeout: float | None = None,
        request_timeout: float = 10.0,
        block_on_full: bool = True,
        max_block: float | None = None,
        serializer: Serializer = None,
        key_serializer: Serializer = None,
        key: KeyOption = None,
        client_id: str = "zbroker-producer",
        transactional_id: str | None = None,
        transaction_timeout: float = 60.0,
        outbox: str | PathLike[str] | None = None,
        outbox_bytes: int = OUTBOX_BYTES,
    ) -> None:
        expedites_lone = linger_ms is None and outbox is None and transactional_id is None
        keeps_unwatched = delivery_timeout is None and transactional_id is None
        if delivery_timeout is None:
            delivery_timeout = WAIT_TIMEOUT
        if linger_ms is None:
            linger_ms = LINGER_MS
        if transactional_id is not None:
            check_transactional_id(transactional_id)
            require(acks == "all", f'transactions need acks="all", not {acks!r}')
        require(acks in ("all", "leader", "none"), f"acks is all, leader or none, not {acks!r}")
        require(compression in CODECS, f"compression is {', '.join(CODECS)}, not {compression!r}")
        require(_is_int(batch_bytes) and batch_bytes >= 1, f"batch_bytes is 1 or more, not {batch_bytes!r}")
        require(
            _is_int(buffer_bytes) and buffer_bytes >= batch_bytes,
            f"buffer_bytes is at least batch_bytes ({batch_bytes}), not {buffer_bytes!r}",
        )
        timeouts = {"delivery_timeout": delivery_timeout, "request_timeout": request_timeout}
        for name, seconds in (timeouts | {"transaction_timeout": transaction_timeout}).items():
            require(
                _is_number(seconds) and 0 < seconds <= TIMEOUT_MAX,
                f"{name} is a number of seconds, more than 0 and at most {TIMEOUT_MAX}, not {seconds!r}",
            )
        require(
            _is_number(linger_ms) and 0 <= linger_ms < delivery_timeout * 1000,
            f"linger_ms is 0 or more, and less than delivery_timeout ({delivery_timeout} s), not {linger_ms!r}",
        )
        check_timeout(max_block, "max_block")
        record_max = DEFAULT_MAX_BATCH
        if outbox is not None:
            _check_outbox(outbox, outbox_bytes, acks, transactional_id)
            buffer_bytes = min(buffer_bytes, outbox_bytes // OUTBOX_BUFFER_DIVISOR)
            batch_bytes = min(batch_bytes, buffer_bytes)
            record_max = MAX_UNCOMPRESSED  # or `send` would wait for the topic's `max_batch`
        self._serialize = make_serializer(serializer, "value")
        self._encode = builtin_encoder(serializer)
        self._serialize_key = make_serializer(key_serializer, "key")
        self._key_file = find_key(key)
        addresses = parse_server_argument(servers, self._key_file)
        self._client_id = client_id
        self._max_block = 0.0 if not block_on_full else max_block
        self._delivery_timeout = delivery_timeout
        self._new_accumulator = partial(
            Accumulator, batch_bytes=batch_bytes, buffer_bytes=buffer_bytes, linger=linger_ms / 1000,
            delivery_timeout=delivery_timeout, record_max=record_max, expedites_lone=expedites_lone,
            keeps_unwatched=keeps_unwatched,
        )  # fmt: skip
        on_schema = partial(_warn_of_other_encoding, serializer) if isinstance(serializer, str) else None
        self._new_metadata = partial(MetadataCache, addresses, right="write", on_schema=on_schema)
        self._settings = SenderSettings(
            acks,
            CODECS.index(compression),
            request_timeout,
            transactional_id or "",
            transaction_timeout,
            self._is_gapless,
            self._warns_of_restores,
        )
        super().__init__(self._new_core(outbox, outbox_bytes))
        if self._transactions is not None:
            self._start()  # consumers wait for the offsets that a former producer has left pending
        if self._outbox is not None:
            self._outbox.start(self._start)

    def _new_core(self, outbox: str | PathLike[str] | None = None, outbox_bytes: int = 0) -> Connection:
        """Gives the producer an empty buffer and a core without a producer id, and returns the core's connection."""
        settings = self._settings
        random_float = random.Random().random
        self._accumulator = accumulator = self._new_accumulator(first_partition=int(random_float() * 4096))
        if not self._raises_unnoticed:
            accumulator.unnoticed.ignore()
        accumulator.is_loading = self._is_loading and outbox is None
        self._topics = accumulator.unlocked_topics
        self._appenders: dict[str, Appender] = accumulator.keyless_appenders
        network = NetworkClient()
        metadata = self._new_metadata(network, random_float)
        if outbox is None:
            sender = ProducerLoop(settings, accumulator, network, metadata, random_float, self._late_attempts)
            connection = Connection(sender, self._client_id, key=self._key_file)
            accumulator.stall_reason = sender.stall_reason
            if sender.transactions is not None:
                self._transactions = Transactions(self, sender.transactions, thread_waiter(), sender.stall_reason)
        else:
            from zbroker.client.outbox.outbox import Outbox
            from zbroker.client.outbox.outbox_loop import OutboxLoop
            from zbroker.client.outbox.store import OutboxStore

            loop = OutboxLoop(OutboxStore(outbox, outbox_bytes), settings, accumulator, network, metadata, random_float)
            connection = Connection(loop, self._client_id, key=self._key_file)
            accumulator.stall_reason = loop.stall_reason
            self._outbox = Outbox(loop, connection)
        accumulator.wake = connection.wake
        return connection

    @property
    def _awaits_first_block(self) -> bool:
        """Whether it is transactional, and has not begun a block. Other threads ask, even before `__init__` ends."""
        transactions = self._transactions
        return transactions is not None and not transactions.manager.has_begun

    # Sending ---

    def send(
        self,
        topic: str,
        value: Any,
        key: Any = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
        headers: Any = (),
        on_delivery: OnDelivery | None = None,
    ) -> Delivery:
        """Sends a record, without waiting for its delivery. Pass the arguments after `key` by keyword.

            producer.send("sales", b"17.50", key=b"store-7", headers=[("unit", b"EUR")])

        Args:
            topic: the topic's name. Sending does not create topics.
            value: bytes, a str (sent as UTF-8) or None (a tombstone); with a serializer, any value that the serializer
                accepts.
            key: bytes, a str or None. Records with the same key go to the same partition, in order.
            partition: the partition number. By default the key determines the partition.
            timestamp: milliseconds since the epoch, or a `datetime` with a time zone. Defaults to the current time. A
                timestamp in seconds, microseconds or nanoseconds is refused.
            headers: (name, bytes or None) pairs, or a dict.
            on_delivery: called as `on_delivery(metadata, None)` on success, or `on_delivery(None, error)` on failure.
                The callback runs on the client's thread and must not block or be async.

        Raises:
            BufferFull: the buffer is full, and `block_on_full` is False or `max_block` has passed. In `on_delivery` or
                a signal handler, a full buffer raises immediately, because waiting would deadlock.
            MessageTooLarge: the record exceeds the size limit. If the producer finds this out only after `send` has
                returned, the `Delivery` fails instead.
            UnknownPartition: the topic has no such partition. If the producer finds this out only after `send` has
                returned, the `Delivery` fails instead.
            InvalidTopic: the topic's name is not allowed.
            SerializationError: the key or the value cannot be encoded.
            ClientClosed: the producer was closed.
            LimitReached: the producer cannot start, because the process is out of file descriptors.
        """
        if self._serialize is None:
            if type(value) is not bytes:
                value = to_bytes(value)
        elif (encode := self._encode) is not None and value is not None:
            try:
                value = encode(value)  # the same as `_serialize`, but saves a call
            except Exception as error:
                raise not_serializable("value", error) from error
        else:
            serialize = self._serialize  # Python calls a local faster than an instance's attribute
            value = serialize(value)
        if key is not None:
            if self._serialize_key is not None:
                key = self._serialize_key(key)
            elif type(key) is str:
                try:
                    key = key.encode()  # saves a call
                except UnicodeEncodeError:
                    key = to_bytes(key, "key")  # raises the error that names the key
            elif type(key) is not bytes:
                key = to_bytes(key, "key")
        if timestamp is not None:
            timestamp = checked_timestamp(timestamp)
        headers = checked_headers(headers) if headers else ()
        if value is not None:
            try:
                if partition is None:
                    if key is None:
                        return self._appenders[topic](value, key, timestamp, on_delivery, headers)
                    batches = self._topics[topic]
                    index = 0 if batches.partition_count == 1 else crc32(key) % batches.partition_count
                    return batches.appenders[index](value, key, timestamp, on_delivery, headers)
                batches = self._topics[topic]
                if type(partition) is int and partition >= 0 and batches.partitions_known:
                    return batches.appenders[partition](value, key, timestamp, on_delivery, headers)
            except BatchEnded as end:
                if end.delivery is not None and self._accumulator.contains(end.delivery):
                    return end.delivery
            except (LookupError, TypeError):
                pass  # the topic has no open batch or no such partition, or is not a str
        # The slower path, which handles every case.
        self._check_open()
        partition = check_destination(topic, partition)
        self._start()
        return self._accumulator.append(
            topic, value, key, partition, timestamp, headers, on_delivery, block=self._max_block
        )

    def send_many(
        self,
        topic: str,
        values: Iterable[Any],
        keys: Iterable[Any] | None = None,
        *,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
        headers: Any = (),
        on_delivery: OnDelivery | None = None,
        timestamps: Iterable[int | datetime] | None = None,
    ) -> DeliveryGroup:
        """Sends many records, faster than calling `send` for each. The other arguments are the same as for `send`.

            offsets = [metadata.offset for metadata in producer.send_many("sales", [b"17.50", b"3.20"]).result()]

        Args:
            values: a list, an array, a Series or another iterable. A DataFrame, a dict or a string is refused.
            timestamps: a timestamp for each value, instead of `timestamp`.

        Returns:
            One delivery for all records. Its `result()` returns a list of the records' metadata, in the order of the
                values.

        Raises:
            BufferFull: the buffer is full; the first `details["accepted"]` records are being sent.
        """
        bulk_send = self._bulk_send(topic, values, keys, partition, timestamp, headers, on_delivery, timestamps)
        deadline = None if self._max_block is None else monotonic() + self._max_block
        while not bulk_send.advance():
            try:
                self._accumulator.wait_for_free_bytes(deadline)
            except BufferFull as error:
                error.details["accepted"] = bulk_send.group.accepted()
                raise
        return bulk_send.group

    def _bulk_send(
        self, topic: str, values: Iterable[Any], keys: Iterable[Any] | None, partition: int | None,
        timestamp: int | datetime | None, headers: Any, on_delivery: OnDelivery | None,
        times: Iterable[int | datetime] | None,
    ) -> BulkSend:  # fmt: skip
        self._check_open()
        partition = check_destination(topic, partition)
        timestamp = None if timestamp is None else checked_timestamp(timestamp)
        if times is not None and timestamp is not None:
            raise InvalidRequest("send_many takes timestamp or timestamps, not both")
        warn_of_unordered(values, keys, times)
        timestamps = None if times is None else checked_timestamps(times)
        self._start()
        return BulkSend(
            self._accumulator, topic,
            to_bytes_list(values, self._serialize, "value"),
            None if keys is None else to_bytes_list(keys, self._serialize_key, "key"),
            partition, timestamp, checked_headers(headers), on_delivery, timestamps,
        )  # fmt: skip

    def transaction(
        self,
        consumer: Consumer | float | None = None,
        records: Collection[Record] | Record | None = None,
        *,
        timeout: float | None = None,
    ) -> Transaction:
        """Returns a context manager that commits records and offsets atomically. Requires a `transactional_id`.

            with producer.transaction() as tx:
                tx.send("orders", b"17")
                tx.send("stock", b"-1")

        Leaving the block commits the transaction. The transaction is aborted if the block raises an exception, or if a
        record cannot be delivered. Other threads wait until this transaction has ended before they begin their own
        transactions.

        Pass a consumer and its records to commit their offsets too. Each record is then processed exactly once:

            records = consumer.poll()
            with producer.transaction(consumer, records) as tx:
                for record in records:
                    tx.send("copies", record.value)

        Args:
            consumer: a consumer with a `group` and `auto_commit=False`. If you pass a number instead, the number is
                used as `timeout`.
            records: one record or a list. In each partition, these must be the consumer's next uncommitted records.
                After an abort, pass the same records to a new transaction, or call `poll`, which returns them again.
            timeout: the time limit in seconds, which applies separately to entering the block, to `commit_offsets` and
                to leaving the block. Defaults to `delivery_timeout`, or else to 120 s.

        Raises:
            TransactionAborted: the transaction had no effect. The producer can begin the next transaction.
            InvalidRequest: `records` omits a record that the consumer has returned, or repeats a record. The error is
                also raised when you leave the block, if you have called `poll` or added records to `records` inside the
                block. Finally, it is raised if you keep passing the same records after they were rejected ten times in
                a row.
            ProducerFenced: a newer producer has taken the id. This producer cannot be used any more.
            ZBrokerError: if the error has `outcome_unknown`, the transaction may be committed. After `WaitTimedOut` the
                producer keeps trying.
        """
        self._check_open()
        consumer_or_none, seconds = split_arguments(consumer, timeout, self._delivery_timeout)
        return Transaction(self, self._transactions, seconds, consumer_or_none, records)

    # Waiting ---

    def flush(self, timeout: float | None = None) -> None:
        """Sends all batches now, and waits until every record sent so far is acknowledged or has failed.

        It also waits for the outcome of a transaction that is being committed. With an outbox, it waits only until the
        records are saved there.

        Args:
            timeout: the longest wait, in seconds. Defaults to `delivery_timeout`, or else to 120 s.

        Raises:
            WaitTimedOut: the time is up, and the records are still being sent.
            InvalidRequest: called from `on_delivery` or a signal handler, where waiting would deadlock.
            ZBrokerError: a record has failed that has no `on_delivery`, and nobody has asked its `Delivery`. This is
                the first such record's error, and `details["undelivered"]` counts all. Each failure is raised once.
        """
        check_timeout(timeout)
        self._check_open()
        self._flush(timeout)
        self._check_unnoticed()

    def _flush(self, timeout: float | None) -> None:
        began = monotonic()
        for batch in unsettled(self._accumulator.expedite_all()):
            if not batch.wait_in_call(began, timeout):
                raise self._timed_out(timeout)
        if self._transactions is not None:
            is_closing = self._closed_reason is not None
            run(self._transactions.flush, self._commit_deadline(began, timeout), is_closing=is_closing)

    def _commit_deadline(self, began: float, timeout: float | None) -> float:
        """Returns until when a `flush` waits for a commit, which has no deadline of its own."""
        return began + (max(WAIT_TIMEOUT, self._delivery_timeout) if timeout is None else timeout)

    def _check_unnoticed(self) -> None:
        """Raises a failure that nobody has asked for."""
        self._accumulator.unnoticed.check()
        if self._transactions is not None and self._raises_unnoticed:
            self._transactions.check_unheard()

    def drain(self, timeout: float | None = None) -> None:
        """Waits until the cluster has committed all records that were sent so far, or that the outbox had at the start.

        Records that the cluster refuses are logged, and not waited for. Without an outbox, this is the same as `flush`.

        Raises:
            WaitTimedOut: records are still waiting after `timeout` seconds; the producer keeps trying. The message
                names the cause, if it is known.
            InvalidRequest: called from `on_delivery` or a signal handler, where waiting would deadlock.
        """
        began = monotonic()
        self.flush(timeout)
        if self._outbox is not None:
            self._accumulator.check_wait(timeout)
            run(self._outbox.drain, thread_waiter(), timeout, began)

    def _timed_out(self, timeout: float | None) -> WaitTimedOut:
        return still_being_sent(self._accumulator, "some records are still being sent: they were", timeout)

    def close(self, timeout: float | None = None) -> None:
        """Waits until all records are acknowledged or have failed, then closes. A second call does nothing.

        With an outbox, it saves all records, uploads for up to 5 s unless no node answers, and logs how many records
        stay for the next start.

        Args:
            timeout: the longest wait, in seconds. Defaults to `delivery_timeout`, or else to 120 s. After this time,
                records that are still pending fail with `ClientClosed`. A transaction whose block is still open is
                aborted.

        Raises:
            ZBrokerError: a record has failed and nobody has asked for its outcome, as in `flush`. The producer is
                closed all the same.
            InvalidRequest: called from `on_delivery` or a signal handler, where waiting would deadlock.
        """
        deadline, linger = self._begin_close(timeout), 0.0
        if deadline is None:
            return
        try:
            while True:
                try:
                    self._flush(deadline - monotonic())
                    break
                except WaitTimedOut:
                    deadline = self._extend_close(timeout)
                    if deadline <= monotonic():
                        raise
            if self._outbox is not None:
                run(self._outbox.upload_before_close, thread_waiter(), deadline)
            linger = min(CLOSE_LINGER, deadline - monotonic())
        except ZBrokerError:
            pass  # stopping fails the records that were not sent
        finally:
            self._stop(linger)
        self._check_closed()

    def _check_closed(self) -> None:
        """Raises what a closed producer has lost without telling, also if a callback keeps its thread from ending."""
        self._check_unnoticed()
        accumulator = self._accumulator
        is_unwatched = any(not batch.sealed or not batch.is_watched() for batch in list(accumulator.incomplete))
        if is_unwatched and not accumulator.unnoticed.is_ignored:
            raise ClientClosed("the producer was closed while its thread was busy, so records may not be delivered")

    def _on_block_left(self, error: BaseException | None) -> float | None:
        """Returns the timeout for `close` at the end of `with`. Another exception is not replaced by a failure."""
        is_success = error is None or (isinstance(error, SystemExit) and not error.code)
        if not is_success:
            self._raises_unnoticed = False
            self._accumulator.unnoticed.ignore()
        return None if error is None else EXIT_TIMEOUT

    def _begin_close(self, timeout: float | None) -> float | None:
        """Refuses new records; returns until when to wait for pending ones, None if the producer was closed before."""
        check_timeout(timeout)
        if self._closed_reason is not None:
            return None
        if self._connection.started:
            self._accumulator.check_wait()
        self._closed_reason = "the producer was closed"
        self._accumulator.close(self._closed_reason)
        return monotonic() + (self._delivery_timeout + 1 if timeout is None else timeout)

    def _extend_close(self, timeout: float | None) -> float:
        """Until when `close` goes on waiting: records get more time while their user's rate slows them."""
        return self._accumulator.last_deadline() + 1 if timeout is None else 0.0

    def _stop(self, linger: float) -> None:
        """Ends the client's thread; pending records fail."""
        self._unregister()
        if self._outbox is not None:
            self._outbox.close()
        self._connection.stop(max(0.0, linger))

    def __enter__(self) -> Producer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:  # fmt: skip
        self.close(self._on_block_left(error))

    def _after_fork(self) -> None:
        if self._outbox is None and self._transactions is None:
            self._start_afresh(self._new_core())
            return
        self._closed_reason = FORKED_TRANSACTIONS if self._outbox is None else FORKED_OUTBOX
        self._topics, self._appenders = {}, {}

    def _at_exit(self) -> None:
        self._accumulator.close("the interpreter exits")
        super()._at_exit()

    def _start(self) -> None:
        """Starts the client's thread, unless it runs."""
        if self._connection.started:
            return
        if not wait_for_orphans(self._max_block):
            raise BufferFull(
                f"{ORPHANS_MAX} producers that were never closed still have records to send; close them, or send "
                "everything through one"
            )
        finish_before_termination()
        self._connection.start()


class TrackedProducer(Producer):
    """A producer whose owner accounts for each record by itself, so `flush` and `close` raise no failure. Internal."""

    _raises_unnoticed = False


class LoadingProducer(TrackedProducer):
    """The producer of `zbroker produce`. Without an outbox, its old records are loaded history. Internal."""

    _is_loading = True


class GaplessProducer(TrackedProducer):
    """A producer that appends nothing behind a loss. Internal.

    If a partition has lost acknowledged records, has forgotten the producer, or belongs to another topic by now, all
    further records for it fail with `OutOfOrderSequence`.

    Args:
        late_attempts: shared with the closed producers whose work this producer continues.
    """

    _is_gapless = True

    def __init__(self, servers: str | None, *, late_attempts: LateAttempts, **options: Any) -> None:
        self._late_attempts = late_attempts
        super().__init__(servers, **options)


def check_destination(topic: str, partition: int | None) -> int | None:
    """Returns the partition as a number. Refuses a topic or a partition that is certainly wrong."""
    if not isinstance(topic, str) or not topic or len(topic) > 249:
        raise InvalidTopic(f"a topic is a name of 1 to 249 characters, not {topic!r}")
    return None if partition is None else checked_partition(partition)


def _check_outbox(path: object, size: int, acks: str, transactional_id: str | None) -> None:
    text = fspath(path) if isinstance(path, str | PathLike) else None
    require(isinstance(text, str) and text != "" and "\0" not in text, f"outbox is the path of a file, not {path!r}")
    require(
        _is_int(size) and size >= OUTBOX_BYTES_MIN,
        f"outbox_bytes is a whole number, {OUTBOX_BYTES_MIN} or more, not {size!r}",
    )
    require(acks == "all", f'an outbox needs acks="all", not {acks!r}')
    require(transactional_id is None, "a producer with an outbox has no transactions; leave out transactional_id")


def _warn_of_other_encoding(serializer: str, topic: str, schema: TopicSchema) -> None:
    """Warns if values would be misread. `send` cannot refuse them, because it does not wait for the schema."""
    if mismatch := protobuf_mismatch(serializer, schema):
        log.warning("readers cannot decode what the producer serializes for topic %r: %s", topic, mismatch)
    elif contradicts(serializer, schema):
        log.warning(
            'the producer has serializer="%s", but the schema of topic %r needs serializer="%s"; some plain numbers '
            "fit anyway and are misread, because 5 in JSON is 53 in MessagePack",
            serializer, topic, schema.encoding,
        )  # fmt: skip


def _is_int(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
