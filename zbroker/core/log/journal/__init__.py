"""The journal: one flush for the small writes of many logs.

While several logs wait for a flush, their writes go into their segments without a flush, and into one frame of the
journal. The frame's flush completes them all. Logs with `fsync: interval` ask for their flushes at the same moment, and
share a frame in the same way. After a crash, the frames are replayed into the segments. The journal lies between the
logs and the storage, and a log does not know of it.

A *frame* is what the journal writes with one flush. It has an *entry*, a copy of the bytes, for each write. An entry is
*live*, and would be replayed, from its frame's write until it is *retired*: a later frame says that replays begin
behind the entry, or the journal is removed. The invariants are:

1. A write is completed only after its frame, or its segment, is flushed.
2. A write gets an entry only if everything before it in its log is flushed or has a live entry, and if it needs no
   other file or name to be flushed. So a completed write still means "and everything before it".
3. An entry is retired only after its segment is flushed, and never after a flush of its log has failed.
4. No request cuts, replaces or removes bytes that have a live entry. So a replay never brings old bytes back.
5. A frame overwrites only frames whose entries are retired.
6. A log is recovered only after its entries are replayed, flushed and retired.
7. A replay can be interrupted and repeated. It creates no segment, and overwrites no other intact batch.
8. A journal that is damaged or lost is set aside, and so are entries that fit no segment. Each is a finding.

`journal` decides which way a write takes (1, 2), `retirement` when entries are retired (3, 4), `frames` where a frame
lies (5), and `replay_gate` when a log may open (6). These decisions read no clock and open no file. `requests` and
`replay` (7, 8) do the file work.

The journal is created when it is first needed. A replay and a clean stop remove it, and leave a placeholder.
"""
