# conda-forge's CPython for aarch64 with glibc 2.28, under qemu-user as the processor of a Raspberry Pi 4.
. "$(dirname "$0")/common.sh"
need qemu-aarch64 "apt-get install qemu-user"
need_micromamba

build_python() {
    conda "$kept/python" --platform linux-aarch64 python=3.12 sysroot_linux-aarch64=2.28
}

build_native() {
    conda "$kept/native" python=3.12
}

build_once python
build_once native

packages=$kept/python/lib/python3.12/site-packages
uv pip install --quiet --exact --reinstall-package zbroker --only-binary :all: --python-version 3.12 \
    --python-platform aarch64-manylinux_2_28 --target "$packages" "zbroker[test,$user_extras] @ $wheel"
# Byte code is the same for all processors, and the emulated Python would take minutes to compile it.
"$kept/native/bin/python" -m compileall -q -j 0 -x '/(tests?|lib2to3)/' "$kept/python/lib/python3.12"
# Child processes import the installed zbroker too, which is compiled, and not the one in the current folder.
export PYTHONSAFEPATH=1

# With -0, `sys.executable` is this script, so child processes are emulated without binfmt_misc.
python=$kept/python/bin/python-arm
printf '#!/bin/bash\nexec qemu-aarch64 -cpu cortex-a72 -L %q -0 %q %q "$@"\n' \
    "$kept/python/aarch64-conda-linux-gnu/sysroot" "$python" "$kept/python/bin/python3.12" >"$python"
chmod +x "$python"

# Each emulated node takes long to start. test_commands.py has two nodes and the plain port too.
run_pytest "$python" arm tests/platforms \
    --deselect tests/platforms/test_node.py::test_no_record_is_lost_or_repeated_when_the_leader_is_killed \
    --deselect tests/platforms/test_node.py::test_the_readmes_node_serves_its_plain_port "$@"
