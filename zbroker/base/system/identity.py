"""Reads facts that tell a machine from its clone, and a file from its copy. Only facts that survive a reboot count.

If a disk is cloned, an id that is stored in a file exists twice. Its owner can notice that by storing these facts
beside the id, and comparing them later.

A host name and a machine id are on the disk, so clones share them. A device number can change at any boot.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from pathlib import Path

SYSFS = Path("/sys")
MOUNTS = Path("/proc/self/mountinfo")
_BOARD_IDS = ("firmware/devicetree/base/serial-number", "devices/soc0/serial_number", "class/dmi/id/product_uuid")
_LASTING_INODES = {"btrfs", "ext2", "ext3", "ext4", "f2fs", "jffs2", "tmpfs", "ubifs", "xfs", "zfs"}
"""Others, such as FAT and many of FUSE, make up their inode numbers at each mount."""
_LOCALLY_ADMINISTERED = 0x02


def file_number(path: Path) -> int | None:
    """Returns a file's inode number, or None if its file system may give it another number. The path has no links."""
    if sys.platform == "linux" and _file_system_of(path) not in _LASTING_INODES:
        return None
    return path.stat().st_ino or None


def _file_system_of(path: Path) -> str:
    """Returns the type of the innermost mount that contains a path, or an empty string."""
    try:
        mounts = MOUNTS.read_bytes()
    except OSError:
        return ""
    types = {}
    for escaped, kind in re.findall(rb"(?m)^(?:\S+ ){4}(\S+) .*? - (\S+)", mounts):
        folder = re.sub(rb"\\([0-7]{3})", lambda octal: bytes([int(octal[1], 8)]), escaped)
        types[Path(os.fsdecode(folder))] = os.fsdecode(kind)
    return next((types[place] for place in (path, *path.parents) if place in types), "")


def adapter_addresses() -> dict[str, str]:
    """Returns, by name, the network adapters' addresses that their makers have given them. Only Linux tells them."""
    addresses = {}
    for device in SYSFS.glob("class/net/*/device"):  # virtual interfaces have no device
        adapter = device.parent
        address = _read(adapter / "address")
        is_permanent = _read(adapter / "addr_assign_type") == "0"
        # A boot loader's random address counts as permanent, but has this bit.
        if is_permanent and address and not int(address[:2], 16) & _LOCALLY_ADMINISTERED:
            addresses[adapter.name] = address
    return addresses


def _read(file: Path) -> str:
    with contextlib.suppress(OSError):
        return file.read_text(encoding="ascii", errors="replace").strip("\0\n ")
    return ""


if sys.platform == "win32":
    import winreg

    def board_ids() -> dict[str, str]:
        """Returns the UUID that the firmware has reported at the last boot, if there is one."""
        try:
            with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, r"SYSTEM\HardwareConfig") as key:
                return {"uuid": str(winreg.QueryValueEx(key, "LastConfig")[0])}
        except OSError:
            return {}

elif sys.platform == "darwin":

    def board_ids() -> dict[str, str]:
        """Returns the hardware's UUID, if this process may read it."""
        import ctypes

        uuid = ctypes.create_string_buffer(16)
        one_second = (ctypes.c_long * 2)(1, 0)
        has_failed = ctypes.CDLL(None).gethostuuid(uuid, one_second)
        return {} if has_failed else {"uuid": uuid.raw.hex()}

else:

    def board_ids() -> dict[str, str]:
        """Returns, by their source, the board's serial numbers that this user may read."""
        return {source: found for source in _BOARD_IDS if (found := _read(SYSFS / source))}
