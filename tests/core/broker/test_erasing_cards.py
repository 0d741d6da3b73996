"""What keeps an erasure safe on cards that lose confirmed writes."""

from core.broker.test_erased_bytes import REST_MS, Disks
from core.broker.test_erasures import erased_batches_keep_their_identity  # noqa: F401


def test_a_segment_whose_swap_a_card_has_lost_is_searched_by_its_true_times():
    disks = Disks(nodes=1, rest_ms=REST_MS, segment_size="1MiB")
    disks.write((b"bob", 70), (b"eve", 900))
    machine = disks.leader
    disk, path, old = machine.disk, f"{disks.folder}/{0:020d}.log", []

    def keep_old_file(kind, renamed):
        if kind == "rename" and renamed.endswith(".erased.tmp"):
            old.append(disk._file(path).copy())

    disk.hook = keep_old_file
    disks.erase(since=800)
    disks.cluster.run_until(lambda: old, 10)
    disks.cluster.run(0.5)
    machine.lose_power()
    folder, name = disk._place(path)
    folder.change((name, old[0]))
    folder.flush()
    disks.restart()
    disks.finishes()
    assert disks.values()[-1] == b"bob at 70"
    assert disks.files_with(b"eve") == []
