# conda-forge's CPython for Windows, under Debian 13's Wine 10. Debian 12's Wine cannot load numpy or jsonschema-rs.
. "$(dirname "$0")/common.sh"
need_root
need_micromamba

build_debian() {
    debian trixie --include=wine,wine64,tzdata
}

build_python() {
    conda "$kept/python" --platform win-64 python=3.12
}

build_wine() {
    in_debian wine wineboot --init </dev/null >"$kept/wine.log" 2>&1
    in_debian wineserver --wait
}

in_debian() {
    chroot "$kept/debian" env -C "$PWD" "$@"
}

# launcher FILE PYTHON.EXE: writes a Linux program that runs a Python for Windows.
launcher() {
    # Compiled files name their source, so Linux and Windows must not share those of the tests.
    printf '#!/bin/bash\nexec chroot %q env -C "$PWD" PYTHONPYCACHEPREFIX=%q wine %q "$@"\n' \
        "$kept/debian" "Z:$kept/compiled" "$2" >"$1"
    chmod +x "$1"
}

# venv NAME REQUIREMENT: a virtual environment, as users have one. Its python.exe starts the real one as a child.
venv() {
    "$kept/python-base" -m venv --without-pip "Z:$kept/$1" </dev/null
    # Unlike pip, uv evaluates environment markers for the target.
    uv pip install --quiet --exact --reinstall-package zbroker --only-binary :all: --python-version 3.12 \
        --python-platform x86_64-pc-windows-msvc --target "$kept/$1/Lib/site-packages" "$2 @ $wheel"
    launcher "$kept/python-$1" "$kept/$1/Scripts/python.exe"
}

build_once debian
build_once python
enter_namespaces "$@"

export WINEPREFIX=$kept/wine WINEDEBUG=-all LC_ALL=C.UTF-8 XDG_RUNTIME_DIR=/run
# No .NET, browser or debugger. The C runtime is Microsoft's own, which decides about times, text mode and signals.
export WINEDLLOVERRIDES='mscoree,mshtml,winedbg.exe=;ucrtbase=n,b'
# conda-forge's Python brings time zones, and the installer of python.org does not.
export PYTHONTZPATH=

build_once wine
# Wine's background processes start now and stay, since they would otherwise inherit the pipes of a test.
in_debian wineserver --persistent </dev/null >>"$kept/wine.log" 2>&1
in_debian wine wineboot </dev/null >>"$kept/wine.log" 2>&1

launcher "$kept/python-base" "$kept/python/python.exe"
venv full "zbroker[test,$user_extras]"
venv plain zbroker
# Only an installer on Windows writes zbroker.exe.
pip=("$kept"/python/Lib/ensurepip/_bundled/pip-*.whl)
"$kept/python-plain" "Z:$pip/pip" --isolated --disable-pip-version-check \
    install --quiet --no-index --no-deps --no-compile --force-reinstall "Z:$wheel" </dev/null

export WINDOWS_PYTHON=$kept/python-full WINDOWS_PLAIN_PYTHON=$kept/python-plain WINDOWS_PLAIN_VENV=Z:$kept/plain
set -o pipefail
status=0
# Through a pipe, Wine leaves the terminal alone.
run_pytest "$WINDOWS_PYTHON" windows tests/platforms $(listed windows) "$@" </dev/null 2>&1 | cat || status=$?
run_pytest python wine tests/platforms "$@" || status=$?
exit "$status"
