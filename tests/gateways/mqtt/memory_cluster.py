"""A cluster in memory that answers an MQTT server's requests at once, unless a test holds them back.

Sequences, fencing and schemas are checked by the nodes' own code. tests/simulation has the servers on whole nodes.
"""

from __future__ import annotations

from bisect import bisect_right
from functools import partial
from math import inf

import msgspec

from zbroker import errors
from zbroker.base.units import parse_size
from zbroker.client.batch_records import records_of
from zbroker.core.log.producer_state import ProducerStates
from zbroker.protocol import messages
from zbroker.protocol.batch import decode_records, encode_batch, read_header, stamped
from zbroker.protocol.chunks import Batch
from zbroker.protocol.erasures import carried_over, erase_in_chunk, make_erasure, rules_for
from zbroker.shared.schemas.checker import checker_of
from zbroker.testing.simulator.cluster import WALL_START_MS
from zbroker.testing.simulator.timeline import MS, SECOND

ANSWER_US = 300


class MemoryLog:
    """A partition. `stable` is where an open transaction holds readers back, or None."""

    def __init__(self):
        self.batches = []
        self.start = 0
        self.is_emptied = False
        self.end = 0
        self.stable = None
        self.producers = ProducerStates(expiry=1 << 60)
        self.fetches = []

    def append(self, batch, now=0):
        data, header = stamped(batch, self.end, now, 0, 0, 0)
        self.batches.append(Batch(bytes(data), 0, header))
        self.producers.replay(header)
        self.end = header.next_offset
        self.wake()
        return header.base_offset

    def wake(self):
        while self.fetches:
            self.fetches.pop(0)()

    def truncate(self, end):
        """Loses the batches from an offset on, as an old disk image does."""
        kept = [batch.chunk for batch in self.batches if batch.header.next_offset <= end]
        self.__init__()
        for batch in kept:
            self.append(batch)

    def forget_producers(self):
        self.producers = ProducerStates(expiry=1 << 60)


class MemoryCluster:
    """Topics, users and the group.

    Attributes:
        held: the topics whose writes wait until `release`.
        cut_off: the nodes whose servers' requests wait until `release`.
        requests: all that have come.
    """

    def __init__(self, timeline, hosts):
        self.timeline = timeline
        self.hosts = hosts
        self.topics = {}
        self.logs = {}
        self.users = {}
        self.version = 0
        self.users_version = 2
        self.held = set()
        self.cut_off = set()
        self.requests = []
        self.owner = None
        self._members = {}
        self._waiting = []
        self._ids = 0

    # For tests ---

    def create_topic(self, name, partitions=1, **settings):
        self.topics[name] = messages.Topic(name=name, topic_id=self._new_id(), settings=settings)
        self.logs[name] = []
        self.add_partitions(name, partitions)

    def add_partitions(self, name, count):
        for _ in range(count):
            self.topics[name].partitions.append(messages.Partition(partition=len(self.logs[name])))
            self.logs[name].append(MemoryLog())
        self.version += 1

    def delete_topic(self, name):
        del self.topics[name], self.logs[name]
        self.version += 1

    def alter_topic(self, name, schema=None, **settings):
        self.topics[name].settings.update(settings)
        if schema:
            self.topics[name].json_schema = messages.TopicSchema(schema)
        self.version += 1

    def restore(self):
        """Gives all topics new ids, and forgets the producers, as a restore does."""
        for name, topic in self.topics.items():
            ends = tuple(log.end for log in self.logs[name])
            topic.ancestors += (messages.Ancestor(topic.topic_id, end_offsets=ends),)
            topic.erasures = tuple(carried_over(erasure, topic.topic_id) for erasure in topic.erasures)
            topic.topic_id = self._new_id()
            for log in self.logs[name]:
                log.forget_producers()
        self.version += 1

    def erase(self, name, keys=(), since=None, until=None):
        ends = [(log.end, 0) for log in self.logs[name]]
        erasure = make_erasure(self._new_id(), ends, keys, since, until)
        self.topics[name].erasures += (erasure,)
        for number, log in enumerate(self.logs[name]):
            chunks = (erase_in_chunk(batch.chunk, rules_for([erasure], number)) for batch in log.batches)
            log.batches = [Batch(chunk, 0, read_header(chunk)) for chunk in chunks]
        self.version += 1

    def set_user(self, user):
        self.users[user.name] = user
        self.users_version += 1
        self.version += 1

    def remove_user(self, name):
        del self.users[name]
        self.users_version += 1
        self.version += 1

    def produce(self, topic, rows, partition=0, timestamp=None, ages=None, attributes=0):
        """Appends a batch of another producer. A row is a key, a value and headers. `ages` are in ms."""
        now = WALL_START_MS + self.timeline.now // MS if timestamp is None else timestamp
        ages = ages or [0] * len(rows)
        records = [(-age, *row) for age, row in zip(ages, rows, strict=True)]
        batch = encode_batch(records, base_timestamp=now, max_timestamp=now - min(ages), attributes=attributes)
        return self.logs[topic][partition].append(batch, now)

    def records(self, topic):
        logs = enumerate(self.logs[topic])
        return [one for number, log in logs for batch in log.batches for one in records_of(batch, topic, number, 0)]

    def table(self):
        values = {record.key: record.value for record in self.records("_mqtt")}
        return {key: value for key, value in values.items() if value is not None}

    def stall(self):
        """Answers nothing until `release`, as without a majority. No member times out meanwhile."""
        self.cut_off.update(self.hosts)
        self._members = {name: (member_id, inf) for name, (member_id, _) in self._members.items()}

    def release(self):
        self.held.clear()
        self.cut_off.clear()
        while self._waiting:
            self._waiting.pop(0)()

    # For servers ---

    def submit(self, node, message, body, on_reply):
        self.requests.append(message)
        self.timeline.after(ANSWER_US, partial(self._handle, node, message, body, on_reply))

    def _handle(self, node, message, body, on_reply):
        if node in self.cut_off or (body is not None and message.topic in self.held):
            self._waiting.append(partial(self._handle, node, message, body, on_reply))
            return

        def answer(reply, frame=None):
            self.timeline.after(ANSWER_US, lambda: on_reply(reply, frame))

        try:
            match message:
                case messages.Metadata():
                    answer(self._metadata(message))
                case messages.DescribeUsers():
                    answer(messages.DescribeUsersReply(users=list(self.users.values()), version=self.users_version))
                case messages.CreateTopic():
                    self.create_topic(message.name, **message.settings)
                    answer(messages.CreateTopicReply(topic=self.topics[message.name]))
                case messages.CompactTopic():
                    answer(messages.CompactTopicReply(topic=self.topics[message.name]))
                case messages.InitProducerId():
                    answer(messages.InitProducerIdReply(producer_id=int(self._new_id(), 16)))
                case messages.ReserveProducerId():
                    answer(messages.ReserveProducerIdReply())
                case messages.Produce() | messages.ProduceIf():
                    answer(self._produce(message, body))
                case messages.ListOffsets():
                    answer(self._list_offsets(message))
                case messages.Fetch():
                    self._fetch(message, answer)
                case messages.GroupHeartbeat():
                    self._heartbeat(node, message, answer)
        except errors.ZBrokerError as error:
            answer(error)

    def _new_id(self):
        self._ids += 1
        return f"{self._ids:032x}"

    def _metadata(self, message):
        nodes = [messages.Node(name=name, host=host, port=5550) for name, host in self.hosts.items()]
        topics = [self.topics.get(name) or messages.Topic(name=name, error="unknown_topic") for name in message.topics]
        reply = messages.MetadataReply(nodes=nodes, topics=topics, metadata_offset=self.version)
        return msgspec.convert(msgspec.to_builtins(reply), messages.MetadataReply)

    def _log(self, message):
        if message.topic not in self.topics or self.topics[message.topic].topic_id != message.topic_id:
            raise errors.UnknownTopic(f"there is no topic {message.topic!r}")
        return self.logs[message.topic][message.partition]

    def _produce(self, message, batch):
        log = self._log(message)
        header = read_header(batch)
        is_conditional = isinstance(message, messages.ProduceIf)
        if duplicate := log.producers.check(header, not is_conditional and message.any_sequence):
            return messages.ProduceReply(base_offset=duplicate.base_offset, duplicate=True)
        if is_conditional and message.expected_end_offset != log.end:
            raise errors.Conflict("the log ends elsewhere")
        topic = self.topics[message.topic]
        if len(batch) > (limit := parse_size(topic.settings.get("max_batch", "4MiB"))):
            raise errors.MessageTooLarge("the batch is too large (max_batch)", size=len(batch), limit=limit)
        values = [record and record[2] for record in decode_records(batch, 0, header)] if topic.schema else []
        if values and (indexes := checker_of(topic.schema).misfits(values)):
            cause = checker_of(topic.schema).explain(values[indexes[0]]).cause
            raise errors.InvalidRecord("misfits", reason="schema", indexes=indexes, field="", cause=cause)
        return messages.ProduceReply(base_offset=log.append(batch))

    def _list_offsets(self, message):
        log = self._log(message)
        records = (one for batch in log.batches for one in records_of(batch, message.topic, message.partition, 0))
        newer = (record.offset for record in records if message.at == "time" and record.timestamp >= message.timestamp)
        return messages.ListOffsetsReply(offset=next(newer, log.end))

    def _fetch(self, message, answer):
        log = self._log(message)
        if not log.start <= message.offset <= log.end:
            raise errors.OffsetOutOfRange("that offset is not there", start=log.start, end=log.end, void=log.is_emptied)
        answers = [answer]

        def readable_end():
            return log.end if log.stable is None or message.isolation == "uncommitted" else log.stable

        def respond():
            if not answers:
                return
            end = readable_end()
            reply = messages.FetchReply(next_offset=message.offset, high_watermark=end)
            reply.replicated_end = log.end if end < log.end else -1
            chunk = b""
            first = bisect_right(log.batches, message.offset, key=lambda batch: batch.header.next_offset)
            for batch in log.batches[first:]:
                if batch.header.next_offset > end or (chunk and len(chunk) + len(batch.chunk) > message.max_bytes):
                    break
                chunk += batch.chunk
                reply.next_offset = batch.header.next_offset
            answers.pop()(reply, chunk)

        def respond_if_readable():
            if readable_end() > message.offset:
                respond()
            elif answers:
                self.timeline.after(0, lambda: log.fetches.append(respond_if_readable))

        respond_if_readable()
        self.timeline.after(message.max_wait * MS, respond)

    def _heartbeat(self, node, message, answer):
        """The first member that comes while the partition has no owner gets it."""
        now = self.timeline.now
        self._members = {name: one for name, one in self._members.items() if now < one[1] + 3 * SECOND}
        if message.member_epoch > 0 and self._members.get(node, ("",))[0] != message.member_id:
            raise errors.MemberFenced("the member is out")
        self._members[node] = message.member_id, now
        if message.member_epoch < 0:
            del self._members[node]
        if self.owner not in self._members:
            self.owner = node if node in self._members else None
        owned = [messages.TopicPartitions(topic_id="", partitions=[0])] if self.owner == node else []
        reply = messages.GroupHeartbeatReply(member_epoch=1, assignment=owned)
        has_news = message.member_epoch <= 0 or owned != message.owned
        self.timeline.after(0 if has_news else message.max_wait * MS, lambda: answer(reply))
