# Sourced by .ci/run and .ci/long.

# The programs and headers that tests need, each with its Debian package. A test fails without its program.
programs=(
    ip:iproute2 curl:curl openssl:openssl prometheus:prometheus mosquitto_passwd:mosquitto
    chromium-headless-shell:chromium-headless-shell
    mosquitto_pub:mosquitto-clients pg_lsclusters:postgresql /usr/sbin/pgbouncer:pgbouncer /usr/sbin/nginx:nginx-light
    psql:postgresql-client c++:g++ /usr/include/zmq.h:libzmq3-dev /usr/include/zmq_addon.hpp:cppzmq-dev
    protoc:protobuf-compiler /usr/include/google/protobuf/timestamp.proto:libprotobuf-dev
)

# Installs the packages of missing programs, where that is allowed.
provide_programs() {
    local program packages=()
    for program in "${programs[@]}"; do
        command -v "${program%:*}" >/dev/null || [ -f "${program%:*}" ] || packages+=("${program#*:}")
    done
    if [ "${#packages[@]}" != 0 ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        { apt-get update -qq && apt-get install -qq -y --no-install-recommends "${packages[@]}"; } >/dev/null
    fi
}

# check_parts KNOWN NAME…: exits unless each name is one of the words of KNOWN.
check_parts() {
    local name
    for name in "${@:2}"; do
        if [[ " $1 " != *" $name "* ]]; then
            echo "$0 has no part '$name'; its parts are: $1" >&2
            exit 2
        fi
    done
}
