"""An ext4 file system in a file, whose power a test can cut."""

import os
import struct
import subprocess

import pytest

EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_ANY_FLUSH = 2


class LoopDisk:
    def __init__(self, above, size, options):
        self.folder = above / "disk"
        self._image = above / "image"
        self._size = size
        self._options = options

    def __enter__(self):
        self.folder.mkdir()
        self._image.touch()
        os.truncate(self._image, self._size)
        try:
            subprocess.run(["mkfs.ext4", "-q", "-b4096", self._image], check=True, capture_output=True)
            self._mount()
        except (OSError, subprocess.CalledProcessError):
            pytest.skip("only root on Linux may mount a file system of its own")
        return self

    def __exit__(self, *_):
        subprocess.run(["umount", "-l", self.folder], check=True)
        self._image.unlink()

    def _mount(self):
        command = ["mount", "-o", f"loop,{self._options}", self._image, self.folder]
        subprocess.run(command, check=True, capture_output=True)

    def cut_power(self):
        """Stops the file system at once. It drops everything that is not flushed."""
        import fcntl  # Windows imports this module, and skips its tests

        assert self.folder.is_mount(), "this would stop the file system above"
        fd = os.open(self.folder, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_ANY_FLUSH))
        finally:
            os.close(fd)

    def switch_on(self):
        subprocess.run(["umount", self.folder], check=True)
        # Other tests' `ip netns exec` copies all mounts, and a copy keeps the stopped file system alive.
        # Removing the mount point unmounts it in every namespace.
        self.folder.rmdir()
        self.folder.mkdir()
        self._mount()
