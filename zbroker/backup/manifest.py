"""The manifest of a backup: `manifest.json`, which lists the other files in the folder with their sizes.

Only what the manifest lists belongs to the backup. Files that it does not name, and bytes beyond a listed size, were
left behind by an interrupted run. This module makes and reads the manifest's bytes, and touches no file.

    manifest.json                      the cluster, its topics with settings, their files, groups, queues, users
    lock                               held by the backup or restore that runs; `lock.held` if the disk has no locks
    topics/NAME-ID/PARTITION/BASE.log  batches and packs back to back, as fetched: `zbroker log show` reads them

`ID` is the beginning of the topic's id: a topic that was deleted and made again gets another folder. `BASE` is an
offset of 20 digits. No batch in the file begins before it.
"""

from __future__ import annotations

import msgspec

from zbroker.errors import BackupError, UnsupportedVersion
from zbroker.protocol.batch import crc32c
from zbroker.protocol.messages import Ancestor, ProtobufSchema, TopicSchema, User
from zbroker.shared.security.rights import uses_mqtt
from zbroker.version import __version__, written_by

NAME = "manifest.json"
UNFINISHED = "manifest.tmp"
LOCK = "lock"
LOCK_BY_NAME = "lock.held"
TOPICS = "topics"
FORMAT = 7
"""That of a backup with packs. An older tool would send them to the nodes, which refuse them."""
FORMAT_WITHOUT_PACKS = 6
"""That of a backup that omits a transaction. An older tool would restore a part of the transaction."""
FORMAT_WITHOUT_OMISSIONS = 5
"""That of a backup with Protobuf schemas. An older tool would drop them, and readers would see only bytes."""
FORMAT_WITHOUT_PROTOBUF = 4
"""That of a backup with MQTT users. An older tool would drop their passwords and rights."""
FORMAT_WITHOUT_MQTT = 3
"""That of a backup with schemas. An older tool would restore topics that take anything."""
FORMAT_WITHOUT_SCHEMAS = 2
"""That of a backup with queues. A tool that knows only format 1 would drop them, and workers would repeat every job."""
FORMAT_WITHOUT_QUEUES = 1
OUTSIDE_CUT = -1
"""The `cut` of a partition that may have a part of a transaction."""


class SavedFile(msgspec.Struct, omit_defaults=True):
    """A file of a partition. Only its first `size` bytes count.

    Attributes:
        saved_by_packs: how many bytes larger the file would be with the original batches; 0 if it has no pack.
    """

    name: str
    size: int
    records: int
    end_offset: int
    saved_by_packs: int = 0

    @property
    def plain_size(self) -> int:
        """The size of the file's batches once its packs are rebuilt."""
        return self.size + self.saved_by_packs


class SavedPartition(msgspec.Struct):
    """The copy of a partition.

    Attributes:
        folder: the folder of its files, below the backup's folder.
        start_offset, end_offset: the copy has the records from the first offset to before the second.
        log_start: the cluster's log start offset when it was last read.
        removed_until: the newest timestamp below `log_start`, if the cluster knew it.
        epoch: the leader epoch of the last record. By it, the cluster tells whether it still has the same records.
        read_at: when the last run began that read to the end, or else the run that began the copy. In ms since the
            epoch. Compaction keeps tombstones behind `end_offset` for `tombstone_grace` from then on.
        read_in_epoch: the only leader epoch for which `read_at` holds, until the copy reaches the end; then -1.
        tombstones: the cluster had removed the tombstones below this offset when the copy was begun.
        behind: the last run ended before it had saved the whole partition.
        cut: the time of the cut at which the copy ends, in ms since the epoch, or `OUTSIDE_CUT`. It is 0 if the
            cluster had no transactions, or if an older version saved the partition.
        omitted: the records of transactions that were open at the cut, as ranges: first offset, and offset behind.
    """

    partition: int
    folder: str
    start_offset: int = 0
    end_offset: int = 0
    log_start: int = 0
    epoch: int = -1
    read_at: int = -1
    read_in_epoch: int = -1
    tombstones: int = 0
    behind: bool = False
    files: list[SavedFile] = []
    removed_until: int | None = None
    cut: int = 0
    omitted: list[tuple[int, int]] = []

    def leave_cut(self) -> None:
        """Notes that the copy goes beyond its cut. The omitted records were committed since, so they now count."""
        if self.cut:
            self.cut = OUTSIDE_CUT
            self.omitted = []

    def files_from(self, offset: int) -> list[SavedFile]:
        """The files with records from an offset on."""
        return [file for file in self.files if file.end_offset > offset]


class SavedTopic(msgspec.Struct):
    """The copy of a topic, which the cluster may have `deleted` since. `ancestors` are those of the topic."""

    name: str
    topic_id: str
    settings: dict[str, str | int]
    partitions: list[SavedPartition] = []
    deleted: bool = False
    kafka_configs: dict[str, str] = {}
    ancestors: tuple[Ancestor, ...] = ()
    schema: TopicSchema | None = None
    protobuf: ProtobufSchema | None = None


class SavedOffset(msgspec.Struct, omit_defaults=True):
    """An offset that a consumer group has committed."""

    topic_id: str
    partition: int
    offset: int
    metadata: str = ""
    first_added: int = 0


class SavedJobs(msgspec.Struct):
    """A queue's jobs in one topic.

    Attributes:
        cursors: by partition; None if no run could read them.
        pages: the unfinished jobs, also some beyond the cursors. There may be millions, so each page is a list of
            `JobListing` in MessagePack, compressed by zlib.
    """

    topic_id: str
    cursors: dict[int, int] | None = None
    pages: list[bytes] = []


class SavedQueue(msgspec.Struct):
    """A queue. One that the cluster has `deleted` is kept only with topics that were deleted too."""

    name: str
    queue_id: str
    settings: dict[str, str | int]
    topics: list[SavedJobs] = []
    deleted: bool = False


class Manifest(msgspec.Struct):
    """The whole backup.

    Attributes:
        started: when the last run began, in ms since the epoch.
        finished: when the last run ended that saved everything, in ms since the epoch. -1 if there was none.
        topics: in the order in which they were first saved.
        groups: committed offsets by the groups' names.
        replaced: folders of old copies. The cluster then had other records than these, and was copied anew.
        users: None if they were never saved. `cluster_keys`: the cluster's public keys when they were.
        apps: the stream apps that can go on from their saved topics.
        wanted_apps: those that runs have set out to save, whether or not they did.
        software: the version of zbroker that began the backup, or gave it its format.
        origin: the id of the first cluster that the cluster continues; empty if it was never restored.
    """

    cluster_id: str
    cluster_name: str
    format: int = FORMAT_WITHOUT_QUEUES
    started: int = -1
    finished: int = -1
    topics: list[SavedTopic] = []
    groups: dict[str, list[SavedOffset]] = {}
    replaced: list[str] = []
    software: str = __version__
    users: list[User] | None = None
    cluster_keys: list[str] = []
    apps: list[str] = []
    wanted_apps: list[str] = []
    queues: list[SavedQueue] = []
    origin: str = ""
    stopped_services: list[str] = []

    def set_queues(self, queues: list[SavedQueue]) -> None:
        """Replaces the queues."""
        self.queues = queues
        self.choose_format()

    def choose_format(self) -> None:
        """Takes the oldest format that can have the queues, the schemas, the users, omitted records and packs."""
        needed = FORMAT_WITHOUT_SCHEMAS if self.queues else FORMAT_WITHOUT_QUEUES
        if any(topic.schema is not None for topic in self.topics):
            needed = FORMAT_WITHOUT_MQTT
        if any(map(uses_mqtt, self.users or ())):
            needed = FORMAT_WITHOUT_PROTOBUF
        if any(topic.protobuf is not None for topic in self.topics):
            needed = FORMAT_WITHOUT_OMISSIONS
        if any(copy.omitted for topic in self.topics for copy in topic.partitions):
            needed = FORMAT_WITHOUT_PACKS
        if any(file.saved_by_packs for topic in self.topics for copy in topic.partitions for file in copy.files):
            needed = FORMAT
        if needed != self.format:
            self.format, self.software = needed, __version__

    def topic(self, topic_id: str) -> SavedTopic | None:
        """The topic of that id."""
        return next((topic for topic in self.topics if topic.topic_id == topic_id), None)

    def ancestors_of_restored(self, topic: SavedTopic) -> tuple[Ancestor, ...]:
        """Returns the ancestors that a topic gets when it is restored from this backup."""
        end_offsets = tuple(copy.end_offset for copy in topic.partitions)
        return (*topic.ancestors, Ancestor(topic.topic_id, self.origin or self.cluster_id, end_offsets))


class _ChecksummedFile(msgspec.Struct):
    """The file: the manifest, and the checksum of its bytes."""

    crc32c: str
    backup: msgspec.Raw


class _Format(msgspec.Struct):
    format: int
    software: str = ""


def encode(manifest: Manifest) -> bytes:
    """The file's bytes, indented for people."""
    body = msgspec.json.format(msgspec.json.encode(manifest), indent=1)
    return b'{\n"crc32c": "%08x",\n"backup": %s\n}\n' % (crc32c(body), body)


def decode(data: bytes, path: str) -> Manifest:
    """The manifest in a file's bytes.

    Raises:
        BackupError: the file was changed or damaged.
        UnsupportedVersion: a newer version of zbroker wrote it.
    """
    try:
        sealed = msgspec.json.decode(data, type=_ChecksummedFile)
        body = bytes(sealed.backup)
        if f"{crc32c(body):08x}" != sealed.crc32c:
            raise BackupError(f"{path} does not match its checksum: it was changed or damaged")
        found = msgspec.json.decode(body, type=_Format)
        if found.format > FORMAT:
            raise UnsupportedVersion(
                f"{path} has format {found.format}, and this zbroker knows up to {FORMAT}; "
                f"use {written_by(found.software)}"
            )
        return msgspec.json.decode(body, type=Manifest)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupError(f"{path} is damaged: {error}") from None
