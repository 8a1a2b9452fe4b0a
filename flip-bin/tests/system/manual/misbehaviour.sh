# The cells of misbehaviour.rs. Each is a service called KIND-WAY, whose home is web1. Its resource runs one payload, or
# is one mount. Files in /shared/cells/CELL make it misbehave on all hosts, and record what has happened.
# shellcheck shell=bash

# What must happen, for each way. These run on web1, and have the cell's name in $cell.

runs_at_home() { is_taken_over web1; }
runs_on_standby() { is_taken_over web2; }

is_taken_over() {
    eventually runs_only_on "$1"
    add_service "$(resource)"
    eventually says "$1 holds it" flip why "$cell"
    flip item restart "$cell" last
    runs_only_on "$1"
    has_started 1
}

# An edit that goes past the servers' test can be undone.
cannot_start() {
    add_service "$(base)"
    eventually flip holds "$cell"
    flip item set services "$cell" --allow-unserved "group=[$(base), $(resource)]"
    eventually says "$cell has no other server left" flip status
    flip item set services "$cell" "group=[$(base)]"
    eventually is_active
}

starts_slowly() {
    add_service "$(resource)" "$(check 1m)"
    eventually test -e "/run/$cell.ready"
    eventually flip holds "$cell"
    has_started 1
}

# The error names the remedy, and that is admitted.
never_listens() {
    add_service "$(resource)" "$(check 1s)"
    eventually says start_period flip status
    # The command goes on to wait for the first pass, without success.
    says "$cell changed" flip item set --timeout 2s services "$cell" "checks=[$(check 1h)]"
    eventually is_active
}

# Only a watch can find the crash of a unit, because its system has no further call of `observe` after 10 s.
crashes_once() {
    [[ $kind != unit ]] || system=watched
    add_service "$(resource)"
    eventually flip holds "$cell"
    sleep 11
    if [[ $kind == mount ]]; then umount "/srv/$path"; else pkill -KILL --full "$process"; fi
    eventually has_started 2
    eventually runs_only_on web1
}

# What comes before it stays up, and all comes up once the cause is gone.
fails_everywhere() {
    add_service "$(base), $(resource)"
    eventually says "$cell has no other server left" flip status
    local bases attempts
    bases=$(lines bases) attempts=$(lines attempts)
    eventually has_lines_beyond attempts $((attempts + 1))
    [[ $(lines bases) == "$bases" ]]

    rm "$folder/fails_everywhere"
    flip retry "$cell"
    eventually is_active
}

leaves_a_process() {
    begin_move
    eventually runs_only_on web2
}

fails_to_stop() {
    begin_move
    eventually says "$cell" sh -c 'flip status | grep unclean'
    [[ $kind != mount ]] || says "target is busy" flip status
    runs_only_on web1

    rm "$folder/fails_to_stop"
    if [[ $kind == mount ]]; then kill "$(cat "$folder/user")"; else pkill --full "$process"; fi
    flip retry "$cell" || true
    eventually runs_only_on web2
}

hangs_in_its_stop() {
    begin_move
    eventually has_lines_beyond hanging 25
    runs_only_on web1

    rm "$folder/hangs_in_its_stop"
    eventually runs_only_on web2
}

begin_move() {
    add_service "$(resource)"
    eventually flip holds "$cell"
    eventually runs_only_on web1
    if [[ $cell == mount-fails_to_stop ]]; then
        (cd "/srv/$path" && exec sleep 600) &
        echo $! >"$folder/user"
    fi
    flip move "$cell" web2 >/dev/null 2>&1 &
}

# The config.

resource() {
    local program=/usr/local/bin/control
    [[ $way != cannot_start ]] || program=/etc/passwd
    case $kind-$way in
        unit-*) echo "{\"unit\": \"$cell\"}" ;;
        mount-*) echo "{\"unit\": \"srv-$path.mount\"}" ;;
        socket-*) echo "{\"unit\": \"$cell.socket\"}" ;;
        agent-cannot_start) echo '{"agent": "ocf:test:Missing"}' ;;
        agent-*) echo "{\"agent\": \"ocf:test:Cell\", \"params\": {\"cell\": \"$cell\"}}" ;;
        command-*) echo "{\"start\": \"$program $cell start\", \"stop\": \"$program $cell stop\", \"monitor\": \"$program $cell monitor\"}" ;;
        script-cannot_start) echo '{"script": "cell", "program": "/etc/passwd"}' ;;
        script-*) echo '{"script": "cell"}' ;;
    esac
}

base() { echo "{\"name\": \"base\", \"start\": \"echo >>$folder/bases\", \"stop\": \"true\"}"; }
check() { echo "{\"type\": \"exec\", \"command\": [\"/usr/bin/test\", \"-e\", \"/run/$cell.ready\"], \"interval\": 500, \"start_period\": \"$1\"}"; }

# add_service RESOURCES [CHECK]
add_service() {
    local group=$1
    [[ $way != runs_* ]] || group+=', {"name": "last", "start": "true", "stop": "true"}'
    # One at a time: ten at once can starve the daemon of a small machine, and then the cells fail over.
    flock /run/cells.lock flip item add "${system:-services}" "{\"name\": \"$cell\", \"prefer\": \"web1\", \"group\": [$group], \"checks\": [${2-}]}"
}

is_active() { flip why "$cell" | grep 'web. holds it'; }

# The judge, which asks the hosts and not flip.

lines() { cat "$folder/$1" 2>/dev/null | wc -l; }
has_lines_beyond() { (($(lines "$1") > $2)); }
has_started() { [[ $(lines starts) == "$1" ]]; }
runs_only_on() { [[ $(grep -l -e "payload $cell\$" -e " /srv/$path " /shared/seen/web?) == "/shared/seen/$1" ]]; }

watch_host() {
    while sleep 0.2; do
        { pgrep --list-full --full bin/payload; grep ' /srv/' /proc/mounts; } >"/shared/seen/.$HOSTNAME" || true
        mv "/shared/seen/.$HOSTNAME" "/shared/seen/$HOSTNAME"
    done
}

# The resources.

use_cell() {
    cell=$1 kind=${1%%-*} way=${1#*-} folder=/shared/cells/$1 path=${1//-/_}
    # Without the anchor, one search for the payload would find another one, and take it for a running copy.
    process="^/bin/bash /usr/local/bin/payload $cell"
}

is() { [[ -e $folder/$1 ]]; }

# A second one, on any host, finds the lock taken.
payload() {
    exec 9>"$folder/lock"
    flock --nonblock 9 || touch "$folder/twice"
    echo "$HOSTNAME" >>"$folder/starts"
    trap 'rm -f "/run/$cell.ready"; ! is leaves_a_process || sleep 4; exit' TERM

    ! is starts_slowly || sleep 5
    is never_listens || touch "/run/$cell.ready"
    while :; do read -rt 1 <>"/run/$cell.never" || true; done
}

# control ACTION
control() {
    case $1 in
        prepare)
            echo >>"$folder/attempts"
            ! is fails_everywhere
            ;;
        start)
            control prepare || return 1
            setsid /usr/local/bin/payload "$cell" >/dev/null 2>&1 </dev/null &
            until control monitor; do sleep 0.05; done
            ;;
        stop)
            while is hangs_in_its_stop; do echo >>"$folder/hanging" && sleep 0.2; done
            ! is fails_to_stop || return 1
            ! is leaves_a_process || return 0
            pkill --full "$process" || true
            while control monitor; do sleep 0.05; done
            ;;
        monitor) pgrep --full "$process" >/dev/null || return 7 ;;
    esac
}

mount_cell() {
    control prepare || { echo "mount: $cell has a bad superblock" >&2 && return 32; }
    ! is starts_slowly || sleep 5
    # The other host has reported again by then.
    sleep 1
    ! grep -q " /srv/$path " /shared/seen/web? || touch "$folder/twice"
    echo "$HOSTNAME" >>"$folder/starts"
    mount --internal-only --bind "$folder" "/srv/$path"
    is never_listens || touch "/run/$cell.ready"
}

# install_program PATH COMMANDS
install_program() {
    mkdir -p "${1%/*}"
    printf '#!/bin/bash\nPATH=/usr/sbin:/usr/bin\n. /shared/misbehaviour.sh\n%s\n' "$2" >"$1"
    chmod +x "$1"
}

# shellcheck disable=SC2016
install_programs() {
    local actions='<action name="start"/><action name="stop"/><action name="monitor"/>'
    install_program /usr/local/bin/payload 'use_cell "$1"; payload'
    install_program /usr/local/bin/control 'use_cell "$1"; control "$2"'
    install_program /usr/sbin/mount.cell 'use_cell "${2##*/}"; use_cell "${cell/_/-}"; mount_cell'
    install_program /usr/lib/ocf/resource.d/test/Cell "[[ \$1 != meta-data ]] || exec echo '<parameter name=\"cell\"/>$actions'
        use_cell \"\$OCF_RESKEY_cell\"; control \"\$1\""

    mkdir -p /etc/flip/scripts
    cat >/etc/flip/scripts/cell.lua <<'END'
local function control(action)
  return function(item)
    local program = action ~= "monitor" and item.program or "/usr/local/bin/control"
    return flip.exec(program, { flip.item, action }) == 0, `{action} has failed`
  end
end
return { needs_host = true, alive = control("start"), down = control("stop"), observe = control("monitor") }
END
}

install_units() {
    local units=/etc/systemd/system program=/usr/local/bin/payload type=cell extra=
    case $way in
        cannot_start) program=/etc/passwd type=unknown ;;
        leaves_a_process) extra=$'SendSIGKILL=no\nTimeoutStopSec=1' ;;
        fails_to_stop) extra=$'KillMode=none\n'"ExecStop=/usr/local/bin/control $cell stop" ;;
        hangs_in_its_stop) extra="ExecStop=/usr/local/bin/control $cell stop" ;;
    esac

    local prepare="ExecStartPre=/usr/local/bin/control $cell prepare"
    [[ $way != cannot_start ]] || prepare="ExecStartPre=$program"
    printf '[Service]\nType=exec\n%s\nExecStart=%s\n%s\n' "$prepare" "$program $cell" "$extra" >"$units/$cell.service"
    printf '[Unit]\nWants=%s\n[Socket]\nListenStream=/run/%s.socket\n%s\n' "$cell.service" "$cell" "$prepare" >"$units/$cell.socket"
    printf '[Mount]\nWhat=none\nWhere=/srv/%s\nType=%s\n' "$path" "$type" >"$units/srv-$path.mount"
}

start_by_hand() {
    case $kind in
        unit) systemctl start "$cell" ;;
        mount) systemctl start "srv-$path.mount" ;;
        socket) systemctl start "$cell.socket" ;;
        *) systemd-run --quiet /usr/local/bin/payload "$cell" ;;
    esac
}

# The steps of misbehaviour.rs.

# prepare_host CELL…
prepare_host() {
    local name
    mkdir -p /shared/seen
    install_programs
    # A server that only votes still has to know the script.
    [[ $HOSTNAME != vote ]] || exec flip reload

    for name; do
        use_cell "$name"
        mkdir -p "$folder"
        touch "$folder/$way"
        mkfifo "/run/$cell.never"
        install_units
    done

    systemctl daemon-reload
    systemctl enable --now flip-host@services flip-host@watched
    systemd-run --quiet bash -c '. /shared/misbehaviour.sh && watch_host'
    for name; do
        use_cell "$name"
        case $HOSTNAME-$way in web1-runs_at_home | web2-runs_on_standby) start_by_hand ;; esac
    done
    flip reload
}

# begin_cells CELL…
begin_cells() {
    local name
    flip system add services --on web1,web2 timeout=10s stop_timeout=2s parallel=32
    flip system add watched --handler services_up --on web1,web2 observe_interval=1h
    # No semicolons: systemd 252 garbles them if it reloads its units before this one has started.
    for name; do
        systemd-run --quiet --unit "play-$name" --remain-after-exit bash -c \
            ". /shared/helpers.sh && . /shared/misbehaviour.sh && play_cell $name"
    done
}

play_cell() {
    use_cell "$1"
    exec >"$folder/log" 2>&1
    set -ex
    "$way"
}

await_cell() {
    use_cell "$1"
    while [[ $(systemctl show --value --property SubState "play-$cell") == running ]]; do sleep 0.5; done
    ! is twice || { echo "it has run twice" && return 1; }
    ! systemctl --quiet is-active "play-$cell" || return 0

    journalctl --no-pager --unit "play-$cell"
    grep --text -v '^+* \(sleep\|((\|local\)' "$folder/log" | tail -n 40
    return 1
}
