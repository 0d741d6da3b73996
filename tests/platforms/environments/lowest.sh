# The oldest Python, and the lowest version of each dependency that pyproject.toml allows.
. "$(dirname "$0")/common.sh"
need_micromamba

build_python() {
    conda "$kept/python" python=3.11.0
}

# venv NAME EXTRAS TOOLS…: zbroker and these extras in their lowest versions. The tools get any version that fits.
venv() {
    local options=(--quiet --python "$kept/$1/bin/python" --only-binary :all:) extras
    IFS=, read -ra extras <<<"$2"
    uv venv --quiet --allow-existing --python "$kept/python/bin/python" "$kept/$1"
    uv pip compile "${options[@]}" --resolution lowest-direct "${extras[@]/#/--extra=}" pyproject.toml >"$kept/$1.txt"
    uv pip install "${options[@]}" --exact --reinstall-package zbroker --requirement "$kept/$1.txt" "${@:3}"
}

build_once python
venv full "$user_extras" "zbroker[test] @ $wheel"
# `arrow` alone allows an older pyarrow than `parquet`, and an older click than `celery`.
venv arrow arrow "$wheel" hypothesis pytest pytest-timeout

# An old library may use what its own, newer dependencies deprecate. Python does not show users these warnings.
export PYTEST_ADDOPTS="-W ignore::DeprecationWarning"
status=0
run_pytest "$kept/full/bin/python" lowest tests/platforms $(listed lowest) "$@" || status=$?
run_pytest "$kept/arrow/bin/python" lowest tests/platforms/test_arrow.py -k "not polars" "$@" || status=$?
without_extras="topics or bytes or once or outbox or schemas or groups or tables or queues or apply or files_alone"
run_pytest "$kept/arrow/bin/python" lowest tests/platforms/test_commands.py -k "$without_extras" "$@" || status=$?
exit "$status"
