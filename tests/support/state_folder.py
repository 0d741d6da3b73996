"""A state folder of the test's own, with Parquet files of a few records."""

from __future__ import annotations

import shutil

from zbroker.client.admin import erase_operations
from zbroker.data.columns.folder import TEST_VARIABLE
from zbroker.data.columns.pieces import PieceMaker


class StateFolder:
    """`converted` counts the records that this process converts.

    Unless `is_of_the_eraser`, erasures act as another account's, so that the readers have to notice them.
    """

    def __init__(self, path, monkeypatch, records=3, *, is_of_the_eraser=False):
        self.path = path
        self.converted = 0
        self._monkeypatch = monkeypatch
        monkeypatch.setenv("ZBROKER_STATE_DIR", str(path))
        self.set_records(records)
        if not is_of_the_eraser:
            monkeypatch.setattr(erase_operations, "remove_own_erased", lambda *_: None)
        pieces = PieceMaker.pieces

        def count(maker, records, first):
            self.converted += len(records)
            return pieces(maker, records, first)

        monkeypatch.setattr(PieceMaker, "pieces", count)

    def set_records(self, records):
        """Sets the size of new files. 0 stands for the real size."""
        self._monkeypatch.setenv(TEST_VARIABLE, str(records))

    def files(self):
        return sorted(self.path.glob("columns/topics/*/*/*/*.parquet"), key=offsets_of)

    def offsets(self):
        return list(map(offsets_of, self.files()))

    def links(self):
        return sorted(self.path.glob("columns/readers/*/*.parquet"))

    def harm(self, chance, *, links=False):
        """Deletes or damages some files, or all."""
        files = self.files() + (self.links() if links else [])
        if links and chance.random() < 0.1:
            shutil.rmtree(self.path, ignore_errors=True)
            return
        for path in chance.sample(files, chance.randint(0, min(3, len(files)))):
            data = bytearray(path.read_bytes())
            match chance.randrange(4) if data else 0:
                case 0:
                    path.unlink()
                case 1:
                    path.write_bytes(data[: chance.randrange(len(data))])
                case 2:
                    path.write_bytes(bytes(len(data)))
                case _:
                    data[chance.randrange(len(data))] ^= 4
                    path.write_bytes(data)


def offsets_of(path):
    return tuple(map(int, path.name.split("_")[:2]))
