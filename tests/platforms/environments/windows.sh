# conda-forge's CPython for Windows, under Debian 13's Wine 10. Debian 12's Wine cannot load numpy or jsonschema-rs.
. "$(dirname "$0")/common.sh"
need_root
need_micromamba
need curl "apt-get install curl"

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

# venv NAME REQUIREMENT: a virtual environment, and the Linux program `$kept/python-NAME` that runs its Python.
venv() {
    local python=$kept/python/python.exe
    in_debian wine "$python" -m venv --without-pip "Z:$kept/$1" </dev/null
    # Unlike pip, uv evaluates environment markers for the target.
    uv pip install --quiet --exact --reinstall-package zbroker --only-binary :all: --python-version 3.12 \
        --python-platform x86_64-pc-windows-msvc --target "$kept/$1/Lib/site-packages" "$2 @ $wheel"
    # The environment's python.exe starts the real one with this variable. So does the program, since a signal from
    # Linux reaches only one process. Compiled files name their source, so Linux and Windows must not share them.
    local launcher=Z:$kept/$1/Scripts/python.exe
    local variables=("__PYVENV_LAUNCHER__=${launcher//\//\\}" "PYTHONPYCACHEPREFIX=Z:$kept/compiled")
    printf '#!/bin/bash\nexec chroot %q env -C "$PWD" %q %q wine %q "$@"\n' \
        "$kept/debian" "${variables[@]}" "$python" >"$kept/python-$1"
    chmod +x "$kept/python-$1"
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
