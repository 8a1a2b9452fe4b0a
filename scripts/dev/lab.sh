# shellcheck shell=bash
# A lab for short scripts: hosts with flip, a client and a switch, in network namespaces that end with the script.
# flip-lab/README.md has an example and a table of the functions. Sourced by scripts, which need root.

set -euo pipefail
cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.."
# shellcheck source=scripts/lib.sh
. scripts/lib.sh
is_root || die "the lab needs root, for network namespaces"

LAB_FLIP=${LAB_FLIP:-target/debug/flip}
[[ -x $LAB_FLIP ]] || die "found no program at $LAB_FLIP: build it (cargo build -p flip-bin), or set LAB_FLIP"
LAB_FLIP=$(realpath "$LAB_FLIP")
LAB=$(mktemp -d /tmp/flip-lab.XXXXXX)
LAB_NAME=lab$$
LAB_NET=10.77.0
lab_wrong=0
declare -A lab_pid=()

# on PLACE COMMAND…: runs it on h1, h2 …, on the client c, or on the switch sw.
on() {
    ip netns exec "$LAB_NAME-$1" "${@:2}"
}

# port_of HOST: its port of the switch.
port_of() {
    printf 'port-%s' "$1"
}

lab_plug() {
    ip netns add "$LAB_NAME-$1"
    on "$1" ip link set lo up
    # flip leaves the last one on, and most hosts have run flip before.
    on "$1" sysctl -qw net.ipv6.conf.all.accept_dad=0 net.ipv6.conf.default.accept_dad=0 net.ipv4.ip_nonlocal_bind=1
    on sw ip link add "$(port_of "$1")" type veth peer name eth0 netns "$LAB_NAME-$1"
    on sw ip link set "$(port_of "$1")" master lan up
    on "$1" ip address add "$LAB_NET.$2/24" dev eth0
    on "$1" ip link set eth0 up
}

# lab HOSTS ADDRESS…: builds hosts and a client, starts flip on each host, and waits until all is well. The hosts share
# the addresses. LAB_KEYS has further keys of the config, such as '"profile": "fast",'.
lab() {
    local hosts=$1 n servers='' items=''
    ip netns add "$LAB_NAME-sw"
    on sw ip link add lan type bridge
    on sw ip link set lan up
    lab_plug c 100
    for ((n = 1; n <= hosts; n++)); do
        lab_plug "h$n" "$n"
        servers+="\"h$n\": {\"ip\": \"$LAB_NET.$n\", \"systems\": [\"ip\"]}, "
    done
    for n in "${@:2}"; do items+="\"$n\", "; done
    cat >"$LAB/cluster.json" <<END
{
    "key": "$("$LAB_FLIP" keygen)", ${LAB_KEYS:-}
    "servers": {${servers%, }},
    "cluster": {"system": {"ip": {"config": {"interface": "eth0"}, "data": [${items%, }]}}}
}
END
    for ((n = 1; n <= hosts; n++)); do start "h$n"; done
    wait_for 30 is_well || say "after 30 s, flip is not healthy on each host"
}

# start HOST: starts flip there, with $LAB/cluster.json.
start() {
    # Not by a function: the shell would put one of its own between, and that one would get the signals.
    ip netns exec "$LAB_NAME-$1" "$LAB_FLIP" --config "$LAB/cluster.json" --id "$1" --state-dir "$LAB/state" \
        >>"$LAB/$1.log" 2>&1 &
    lab_pid[$1]=$!
}

# stop HOST [SIGNAL]: ends flip there, by SIGTERM or as you say.
stop() {
    kill "-${2:-TERM}" "${lab_pid[$1]}" 2>/dev/null || true
    wait "${lab_pid[$1]}" 2>/dev/null || true
}

# flip HOST COMMAND…: a command of flip, as an operator types it there.
flip() {
    local host=$1 words=()
    shift
    while (($#)) && [[ $1 != -- ]]; do
        words+=("$1")
        shift
    done
    on "$host" "$LAB_FLIP" "${words[@]}" --id "$host" --state-dir "$LAB/state" "$@"
}

# unplug HOST and plug HOST: its cable. shut HOST and open HOST: its port of the switch, while the carrier stays.
unplug() { on sw ip link set "$(port_of "$1")" down; }
plug() { on sw ip link set "$(port_of "$1")" up; }
shut() { on sw bridge link set dev "$(port_of "$1")" state 0; }
open() { on sw bridge link set dev "$(port_of "$1")" state 3; }

# lose HOST PERCENT: the switch loses this share of what the host sends; 0 ends that.
lose() {
    on sw nft "add table netdev lose-$1; delete table netdev lose-$1"
    (($2 == 0)) || on sw nft "table netdev lose-$1 { chain in { type filter hook ingress device $(port_of "$1") priority 0;
        numgen random mod 100 < $2 drop; }; }"
}

# holders ADDRESS: the hosts that have it on an interface.
holders() {
    local host all=()
    for host in $(printf '%s\n' "${!lab_pid[@]}" | sort); do
        [[ $(on "$host" ip -o address) != *" $1/"* ]] || all+=("$host")
    done
    printf '%s\n' "${all[*]}"
}

# wait_for SECONDS COMMAND…: waits until it succeeds.
wait_for() {
    local end=$((SECONDS + $1))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < end)) || return 1
        sleep 0.05
    done
}

# is_held ADDRESS [HOSTS]: exactly one host has it, or these.
is_held() {
    local now
    now=$(holders "$1")
    [[ -n $now && $now == "${2:-${now%% *}}" ]]
}

# is_well: flip is healthy on each host where it runs. Until then, addresses may still move.
is_well() {
    local host
    for host in "${!lab_pid[@]}"; do
        ! kill -0 "${lab_pid[$host]}" 2>/dev/null || flip "$host" status || return 1
    done
}

# ask ADDRESS: the client asks for it a hundred times a second, until missed.
ask() {
    ip netns exec "$LAB_NAME-c" ping -n -O -D -i 0.01 "$1" >"$LAB/answers" 2>&1 &
    lab_asks=$!
    wait_for 10 grep -q ' bytes from ' "$LAB/answers"
}

# missed: ends that, and prints the longest time without an answer, in ms.
missed() {
    # A shell without job control lets its children ignore SIGINT.
    kill -TERM "$lab_asks" 2>/dev/null || true
    while kill -0 "$lab_asks" 2>/dev/null && [[ $(ps -o stat= -p "$lab_asks") != Z* ]]; do sleep 0.01; done
    awk -F '[][]' '/ bytes from / || / no answer / { now = $2 } / bytes from / { if (last && now - last > longest) longest = now - last; last = now }
        END { if (last && now - last > longest) longest = now - last; printf "%d\n", longest * 1000 }' "$LAB/answers"
}

# expect TEXT COMMAND…: says whether it succeeds. The script ends with 1 if anything did not.
expect() {
    if "${@:2}" >"$LAB/said" 2>&1; then
        printf 'right  %s\n' "$1"
    else
        printf 'WRONG  %s\n' "$1"
        sed 's/^/       /' "$LAB/said"
        lab_wrong=1
    fi
}

lab_end() {
    local code=$? pid name
    trap - EXIT
    for pid in $(jobs -p); do kill -KILL "$pid" 2>/dev/null || true; done
    wait 2>/dev/null || true
    for name in $(ip netns list | awk -v "lab=$LAB_NAME-" 'index($1, lab) == 1 { print $1 }'); do
        for pid in $(ip netns pids "$name"); do kill -KILL "$pid" 2>/dev/null || true; done
        ip netns delete "$name"
    done
    if [[ -n ${LAB_KEEP:-} ]]; then say "logs and state are in $LAB"; else rm -rf "$LAB"; fi
    exit $((code ? code : lab_wrong))
}
trap lab_end EXIT
trap 'exit 130' INT TERM
