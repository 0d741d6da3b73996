# Debian 12 for i386, which runs without emulation. As on 32-bit Arm, size_t, long and time_t have 32 bits.
. "$(dirname "$0")/common.sh"
need_root

build_debian() {
    debian bookworm --arch=i386 --skip=check/qemu --include=python3-venv,python3-dev,gcc,libc6-dev,tzdata,ca-certificates
}

build_venv() {
    in_debian /usr/bin/python3 -m venv "$kept/venv"
}

in_debian() {
    setarch i686 chroot "$kept/debian" env -C "$PWD" "$@"
}

python_32() {
    in_debian "$kept/venv/bin/python" "$@"
}

build_once debian
enter_namespaces "$@"
# pip trusts what this machine trusts.
cp /etc/ssl/certs/ca-certificates.crt "$kept/debian/etc/ssl/certs/"
build_once venv

# pip compiles the packages that have no wheel, as it does for a user. Most of the extra `test` has none.
python_32 -m pip uninstall --quiet --quiet --yes zbroker
CFLAGS=-O1 python_32 -m pip install --quiet --no-compile "$wheel[$pure_extras]" hypothesis psutil pytest pytest-timeout

run_pytest python_32 32bit tests/platforms "$@"
