# shellcheck shell=bash
# Functions that the scripts share. Sourced by them, not run.

# nft, ip and keepalived are there, and the PATH of an ordinary user often is not.
export PATH="$PATH:/usr/sbin:/sbin"
if ! command -v cargo >/dev/null && [[ -x "${CARGO_HOME:-${HOME:-}/.cargo}/bin/cargo" ]]; then
    export PATH="${CARGO_HOME:-${HOME:-}/.cargo}/bin:$PATH"
fi

# An incremental build takes a fifth longer the first time. `scripts/test CRATE`, which is for the edit loop, turns it on.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

MIN_RUST=1.88
# The commit of the last release.
# shellcheck disable=SC2034
RELEASED=cad74acb

# The build for simulations and system tests. Every command selects the same packages, because other features would
# optimize the core once more. It shares target/debug with the basic build: each puts its own `flip` there before its tests.
OPTIMIZED_BUILD=(--locked --config .config/optimized.toml --workspace --exclude flip-core --features system-tests)
# The targets of the optimized build.
OPTIMIZED_TESTS=(--test system --test simulated)

# run_nextest ARGUMENTS…
run_nextest() {
    local profile=default junit=target/nextest/ci/junit.xml code=0
    [[ -z ${CI:-} ]] || profile=ci
    # Labs with real daemons mostly wait: .config/nextest.toml says which.
    NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) + 3))} cargo nextest run --profile "$profile" "$@" || code=$?

    if [[ -f $junit ]]; then
        awk -F'"' '/<testcase / { test = $4 " " $2 } /<flaky(Failure|Error)/ { print test }' "$junit" >>"$FLAKY_TESTS"
        rm "$junit"
    fi
    return "$code"
}
# The tests that have passed only at their second try. scripts/dev/check reports them.
FLAKY_TESTS=target/nextest/flaky.txt

# tests_with ATTRIBUTE PATH…: prints `FILE FUNCTION` for each function below an attribute that matches this pattern.
# No test runner selects by the reason of `ignore`, and a list needs a build. So the names come from the source.
tests_with() {
    grep --recursive --with-filename --include='*.rs' --after-context=1 --extended-regexp "#\[($1)" "${@:2}" |
        sed -nE 's/^(.*\.rs)-.*fn (\w+).*/\1 \2/p'
}

# matches_any FILTER…: reads the output of tests_with, and tells whether a filter may match one of these tests.
matches_any() {
    local filter patterns=()
    for filter in "${@:-}"; do
        patterns+=(-e "$filter")
    done
    sed -E 's|/|::|g; s/^(.*)\.rs (.*)/\1::\2 \1::tests::\2/; s/::(mod|main|lib)::/::/g' |
        grep --fixed-strings "${patterns[@]}" >/dev/null
}

# tests_of_tiers 'TIER…': the tests that have #[ignore = "TIER"], as tests_with prints them.
tests_of_tiers() {
    tests_with "ignore = \"(${1// /|})\b" flip-* tests
}

# keep_tiers 'TIER…': reads a list of tests, and prints the names of those with #[ignore = "TIER"].
keep_tiers() {
    grep --fixed-strings -- "$(tests_of_tiers "$1" | sed -E 's/.* (.*)/::\1: test/')" | sed 's/: test$//'
}

# run_tiers 'TIER…' FILTER…: runs the tests that have #[ignore = "TIER"]. Those that stand beside basic tests, whose
# helpers they share, run in the basic build.
run_tiers() {
    local tiers=$1 optimized='/tests/(system|simulated)/' tests_run=0 code=0 tier_build
    shift

    if tests_of_tiers "$tiers" | grep --invert-match --extended-regexp "$optimized" | matches_any "$@"; then
        tier_build=(--locked --tests)
        run_tiers_of_build "$@" || code=1
    fi
    if tests_of_tiers "$tiers" | grep --extended-regexp "$optimized" | matches_any "$@"; then
        tier_build=("${OPTIMIZED_BUILD[@]}" "${OPTIMIZED_TESTS[@]}")
        run_tiers_of_build "$@" || code=1
    fi

    if ((code == 0 && tests_run == 0)); then
        say "error: no test of $tiers matches: $*"
        return 1
    fi
    return "$code"
}

# run_tiers_of_build FILTER…: a part of run_tiers, which uses its `tiers` and `tier_build`, and adds to its `tests_run`.
run_tiers_of_build() {
    local ignored names
    ignored=$(cargo test "${tier_build[@]}" -- --list --ignored "$@") || return 1
    mapfile -t names < <(keep_tiers "$tiers" <<<"$ignored")
    ((${#names[@]})) || return 0
    tests_run=$((tests_run + ${#names[@]}))

    if cargo nextest --version >/dev/null 2>&1; then
        run_nextest "${tier_build[@]}" --run-ignored only -- --exact "${names[@]}"
    else
        # Many of these measure time or count packets: one after the other.
        cargo test "${tier_build[@]}" --no-fail-fast -- --ignored --test-threads 1 --exact "${names[@]}"
    fi
}

# Progress and complaints go to standard error: standard output belongs to the programs.
say() {
    printf '%s\n' "$*" >&2
}

die() {
    say "error: $*"
    exit 1
}

is_root() {
    ((EUID == 0))
}

# Whether as_root can work. Never asks for a password.
can_be_root() {
    is_root || { command -v sudo >/dev/null && sudo -n true 2>/dev/null; }
}

# as_root COMMAND…: runs it as root, or returns 1 when this user cannot without a password.
as_root() {
    if is_root; then
        "$@"
    elif can_be_root; then
        sudo -n -- "$@"
    else
        return 1
    fi
}

# What a command is needed for, for people who have to install it themselves.
purpose() {
    case $1 in
        cc) echo "a C compiler and linker, to build Rust programs" ;;
        c++) echo "a C++ compiler, to build the Lua that flip brings along" ;;
        nft) echo "nftables, to lose and delay packets in the network-namespace lab" ;;
        ip) echo "iproute2, to look at addresses from outside" ;;
        ping) echo "iputils, to ask addresses" ;;
        keepalived) echo "keepalived, to compare flip with it" ;;
        spin) echo "the model checker spin, to check the models of the voters" ;;
        pg_ctlcluster) echo "PostgreSQL, to try health checks on it" ;;
        pgbouncer) echo "pgbouncer, to try health checks on it" ;;
        chromedriver) echo "Chromium and its driver, to look at the page" ;;
        etcd) echo "etcd, to read pools of addresses from it" ;;
        etcdctl) echo "the client of etcd, to compare flip with it" ;;
        bird) echo "BIRD, to announce addresses to a router" ;;
        vtysh) echo "FRR, to announce addresses to a router" ;;
        curl) echo "curl, to write into etcd" ;;
        nginx) echo "nginx, to look at the page through a proxy" ;;
        promtool) echo "promtool of Prometheus, to test the alert rules" ;;
        docker-compose) echo "Docker Compose, to check the example; it needs no engine" ;;
        groff) echo "groff, to check the manual page" ;;
        ansible-playbook) echo "Ansible, to run the role of the examples" ;;
        qemu-system-x86_64 | busybox | cpio) echo "$1, to let a virtual machine's watchdog reset it" ;;
        arping | tcpdump) echo "$1, to type the page on troubleshooting" ;;
        tmux) echo "tmux, to try the terminal view" ;;
        */systemd) echo "systemd, to try the packages under it" ;;
        */ocf/*) echo "Pacemaker's resource agents, to run them" ;;
        python3) echo "Python, for the tools that make packages" ;;
        strip | *-strip) echo "binutils, to take the symbols out of the packaged program" ;;
        qemu-*-static | */libc.so.6) echo "QEMU and glibc, to run the program of another architecture" ;;
        dpkg-deb | rpmbuild | podman) echo "$1, to make a package or an image" ;;
        setpriv) echo "util-linux, to run PostgreSQL without rights" ;;
        *) echo "the command $1" ;;
    esac
}

apt_updated=no
apt_update() {
    [[ $apt_updated == no ]] || return 0
    as_root apt-get -qq update >&2 || return 1
    apt_updated=yes
}

# Three attempts: mirrors have bad moments, and lists that are too old name packages that are gone.
apt_install() {
    local attempt
    apt-cache show --no-all-versions "$@" >/dev/null 2>&1 || apt_update || true
    for attempt in 1 2 3; do
        if ((attempt > 1)); then
            say "apt-get failed, attempt $attempt of 3"
            sleep $((2 * attempt))
            apt_update || true
        fi
        if as_root env DEBIAN_FRONTEND=noninteractive \
            apt-get -qq -o DPkg::Lock::Timeout=60 install -y --no-install-recommends "$@" >&2; then
            return 0
        fi
    done
    return 1
}

can_install() {
    command -v apt-get >/dev/null && can_be_root
}

# how_to_install PACKAGE…
how_to_install() {
    if command -v apt-get >/dev/null; then
        say "to install, run as root: apt-get update && apt-get install --no-install-recommends $*"
    else
        say "install the packages of this system for that; on Debian they are: $*"
    fi
}

# need_package COMMAND PACKAGE…: makes sure that the command is there; installs the packages when it is
# not, this is Debian or a relative, and we may. Otherwise says what is missing and returns 1.
need_package() {
    local command=$1
    shift
    ! command -v "$command" >/dev/null || return 0
    if can_install; then
        say "installing $*: $(purpose "$command")"
        if apt_install "$@"; then
            hash -r
            ! command -v "$command" >/dev/null || return 0
        fi
    fi
    say "missing: the command $command ($(purpose "$command"))"
    how_to_install "$@"
    return 1
}

# need_service COMMAND PACKAGE SERVICE: like need_package, and ends the service, which Debian starts at once.
need_service() {
    ! command -v "$1" >/dev/null || return 0
    need_package "$1" "$2" || return 1
    if command -v systemctl >/dev/null; then
        as_root systemctl disable --quiet --now "$3.service" || say "cannot stop $3.service"
    fi
}

# Unpacks Debian's kernel for the tests with a virtual machine, and names its folder in FLIP_VM_KERNEL.
need_vm_kernel() {
    need_package qemu-system-x86_64 qemu-system-x86 seabios && need_package busybox busybox-static &&
        need_package cpio cpio || return 1

    FLIP_VM_KERNEL=$(realpath --canonicalize-missing "$(target_dir)/vm-kernel")
    export FLIP_VM_KERNEL
    [[ ! -d $FLIP_VM_KERNEL/boot ]] || return 0
    local package
    package=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image-/ { print $2 }')
    mkdir -p "$FLIP_VM_KERNEL"
    (cd "$FLIP_VM_KERNEL" && apt-get -qq download "$package" && dpkg-deb --extract ./*.deb . && rm ./*.deb)
}

# Ends the script unless tests can build hosts in network namespaces. Root in a container often cannot.
need_lab() {
    is_root || die "these tests need root: their hosts are network namespaces"
    need_package unshare util-linux
    unshare --net --mount true || die "these tests need CAP_SYS_ADMIN, to make namespaces"

    need_package ip iproute2
    need_package nft nftables
    need_package ping iputils-ping
    need_package setpriv util-linux
    need_package python3 python3

    unshare --net ip link add v0 type veth peer name v1 || die "these tests need CAP_NET_ADMIN, and veth in the kernel"
    unshare --net nft add table bridge probe || die "these tests need nftables for bridges in the kernel"
    unshare --net sh -c 'echo 0 >/proc/sys/net/ipv6/conf/all/disable_ipv6' ||
        die "these tests need IPv6, and a writable /proc/sys"
}

need_etcd() {
    need_package curl curl || return 1
    need_service etcd etcd-server etcd
}

# pg_ctlcluster is Debian's, and tells that some version is there.
need_postgres() {
    need_package setpriv util-linux || return 1
    need_service pg_ctlcluster postgresql postgresql || return 1
    need_service pgbouncer pgbouncer pgbouncer
}

# The agents, with the services that they run and the systemd below them.
need_resource_agents() {
    need_postgres || return 1
    need_service nginx nginx-light nginx || return 1
    need_package /lib/systemd/systemd systemd || return 1
    need_package fuser psmisc || return 1
    need_package ps procps || return 1
    need_package modprobe kmod || return 1
    need_package /usr/lib/ocf/resource.d/heartbeat/pgsql resource-agents
}

# What the tests with other programs need. The manual's runner is one of them.
need_interop_programs() {
    need_service keepalived keepalived keepalived
    need_resource_agents
    need_etcd
    need_service bird bird2 bird
    need_service vtysh frr frr
    need_package chromedriver chromium-driver
    need_package tmux tmux
    need_package dpkg-deb dpkg
    need_package docker-compose docker-compose
    need_package groff groff-base
    # It has a package of its own from Debian 13 on.
    if [[ $(apt-cache show promtool 2>/dev/null) ]]; then
        need_package promtool promtool
    else
        need_service promtool prometheus prometheus
    fi
}

# Prints in one line which Rust is needed and how to get it, unless cargo can build flip.
rust_problem() {
    local version need="Rust $MIN_RUST or later"
    if ! command -v cargo >/dev/null; then
        echo "$need; https://rustup.rs says how to get it, in one command"
    elif ! version=$(cargo --version 2>/dev/null); then
        echo "$need, but cargo does not run; with rustup, this gives it a toolchain: rustup default stable"
    elif ! [[ $version =~ ^cargo\ ([0-9]+)\.([0-9]+) ]]; then
        echo "$need, but the version of cargo cannot be read from: $version"
    elif ((BASH_REMATCH[1] * 1000 + BASH_REMATCH[2] < ${MIN_RUST%.*} * 1000 + ${MIN_RUST#*.})); then
        echo "$need, not $version; run \`rustup update stable\`, or see https://rustup.rs"
    fi
}

# Makes sure that there is a cargo that can build flip, or says how to get one and returns 1.
need_rust() {
    local problem
    problem=$(rust_problem)
    [[ -n $problem ]] || return 0
    say "missing: $problem"
    return 1
}

# build ARGUMENTS…: cargo build --release, with its progress only where somebody sees it.
build() {
    local quiet=()
    [[ -t 2 ]] || quiet=(--quiet)
    cargo build --release "${quiet[@]}" "$@"
}

target_dir() {
    echo "${CARGO_TARGET_DIR:-${CARGO_BUILD_TARGET_DIR:-target}}"
}

# Where `build` puts the programs.
release_dir() {
    echo "$(target_dir)/release"
}
