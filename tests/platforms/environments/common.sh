# Sourced by the script of each environment. tox runs that script in the project's folder, with pytest's arguments.
#
# What takes long to build is kept in tox's folder of the environment, so `tox -r` builds it again.
set -eu

platform=${TOX_ENV_NAME:?run this script through tox, as in: tox -e arm}
wheel=${TOX_PACKAGE:?tox has built no wheel; leave out --skip-pkg-install}
kept=$TOX_ENV_DIR/platform
mkdir -p "$kept"

# The extras that users install, and those of them that need no compiled package.
user_extras=arrow,celery,dramatiq,kafka,mqtt,notify,parquet,plot,polars,protobuf,query,s3,sql,web
pure_extras=dramatiq,mqtt,notify,protobuf,web

refuse() {
    echo "tox -e $platform needs $*" >&2
    exit 1
}

# need PROGRAM WHERE-TO-GET-IT
need() {
    command -v "$1" >/dev/null || refuse "the program $1: $2"
}

need_micromamba() {
    need micromamba "it is a package of conda-forge, and one file that goes on the PATH"
}

# For an environment that runs in a Debian of its own.
need_root() {
    [ "$(uname -sm)" = "Linux x86_64" ] || refuse "Linux on x86-64"
    [ "$(id -u)" = 0 ] || refuse "root, for chroot and mount: run it with sudo"
    need mmdebstrap "apt-get install mmdebstrap"
    unshare --mount --pid --fork true || refuse "the right to create namespaces, which a container may lack"
}

# Calls a function that builds `$kept/NAME`, unless the same function has finished that before.
build_once() {
    local name=$1 recipe
    recipe=$(declare -f "build_$name")
    [ "$recipe" != "$(cat "$kept/$name.recipe" 2>/dev/null)" ] || return 0
    echo "building $kept/$name"
    rm -rf --one-file-system "${kept:?}/$name" "$kept/$name.recipe"
    "build_$name"
    echo "$recipe" >"$kept/$name.recipe"
}

# conda FOLDER PACKAGES-AND-OPTIONS…
conda() {
    micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$@"
}

# debian RELEASE OPTIONS…: installs a minimal Debian in `$kept/debian`.
debian() {
    mmdebstrap --quiet --variant=essential --dpkgopt=force-unsafe-io "${@:2}" "$1" "$kept/debian"
}

# Starts the script again in namespaces of its own, and there prepares `$kept/debian` for chroot.
# When the script ends, in whatever way, Linux removes its mounts and kills all of its processes.
enter_namespaces() {
    [ $$ = 1 ] || exec unshare --mount --pid --fork --kill-child --mount-proc bash "$0" "$@"
    local root=$kept/debian folder
    unset TMPDIR
    cp /etc/hosts /etc/resolv.conf "$root/etc/"
    mount -t proc proc "$root/proc"
    mount --rbind /dev "$root/dev"
    for folder in /tmp "$TOX_WORK_DIR" "$PWD"; do
        mkdir -p "$root$folder"
        mount --bind "$folder" "$root$folder"
    done
}

# Prints the files and tests that tests/platforms/NAME.txt lists.
listed() {
    grep -v -e '^#' -e '^$' "tests/platforms/$1.txt"
}

# run_pytest PYTHON PLATFORM ARGUMENTS…
run_pytest() {
    # With -P, zbroker is the installed one.
    "$1" -P -m pytest --platform "$2" -m "not (long or soak or tools)" --hypothesis-profile=brief \
        -p no:cacheprovider --durations=10 "${@:3}"
}
