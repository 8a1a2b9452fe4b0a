# The functions for the steps that pages describe in words. They run as root on a host of the site.
# /shared/files has what config management would put on each new host.

# The commands that print the key get a terminal, as from a reader of the manual.
sudo() {
    [[ $* =~ ^flip\ (init|server\ add|server\ replace)\  && $* != *--key-file* ]] || { "$@"; return; }
    SHELL=/bin/bash script --quiet --return --command "$(printf '%q ' "$@")" /dev/null </dev/null | tr -d '\r'
    return "${PIPESTATUS[0]}"
}

# eventually COMMAND…
eventually() {
    local deadline=$((SECONDS + 60))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || { "$@"; return; }
        sleep 0.3
    done
}

# save PATH [MODE]: writes the input to a file, here and on hosts that come later.
save() {
    mkdir -p "${1%/*}" "/shared/files${1%/*}"
    tee "$1" >"/shared/files$1"
    chmod "${2:-644}" "$1" "/shared/files$1"
}

# says TEXT COMMAND…: whether the command prints this, whatever its exit code.
says() {
    local output
    output=$("${@:2}" 2>&1) || true
    [[ $output == *"$1"* ]] || { printf 'expected "%s" in:\n%s\n' "$1" "$output"; return 1; }
}

# prints COMMAND…: whether it prints each line of the input, apart from numbers, spaces and what `…` stands for.
prints() {
    local expected
    expected=$(blur)
    eventually has_lines "$expected" "$@"
}

has_lines() {
    local line output
    output=$("${@:2}" 2>&1 | blur) || true
    while read -r line; do
        # shellcheck disable=SC2053 # The line is a pattern.
        [[ $output == *${line//…/*}* ]] || { printf 'expected "%s" in:\n%s\n' "$line" "$output"; return 1; }
    done <<<"$1"
}

blur() {
    sed -E 's/[0-9.]*[0-9] m?s\b/TIME/g; s/[][\\]//g; s/ +/ /g'
}

# Runs a block that has a command after `$ `, and what that prints.
session() {
    local command
    read -r _ command
    prints sh -c "$command"
}

# typed FILE: runs the command of such a block.
typed() { sh -c "$(sed -n '1s/^. //p' "$1")"; }

# These two blur what differs from run to run in the output of arping and of tcpdump.
any_mac() { sed '/^Unicast/s/\[.*/…/'; }
any_length() { sed 's/length [0-9]*/…/'; }

# accepts flip …: whether the dry run of a command succeeds, or else whether the command parses.
accepts() {
    if "$@" --help | grep -q -- --dry-run; then
        "$@" --dry-run
    else
        says 'no daemon' "$@" --socket /nonexistent
    fi
}

# Types the commands that the last block has printed for other hosts.
type_printed() {
    eval "$(sed -n '/^On .* type/,/^[^ ]/s/^  //p' /shared/printed | grep . || echo 'cat /shared/printed; false')"
}

set_up_host() {
    ln -s /shared/*.deb /root
    [[ $HOSTNAME != vote ]] || return 0
    [[ ! -d /shared/files ]] || cp -a /shared/files/. /

    echo 'pid /run/nginx.pid; events {} http { access_log off; include conf.d/*.conf;
        server { listen 80; listen 443; return 200 $hostname; } }' >/etc/nginx/nginx.conf
    printf '#!/bin/sh\necho "$*" >>/var/lib/flip/notified\n' >/usr/local/bin/notify
    chmod +x /usr/local/bin/notify
    systemctl enable nginx
    systemctl start nginx multi-user.target
}

install_flip() {
    # Indexing the manual pages of the whole host would take longer than all the rest.
    dpkg --install --no-triggers /root/*.deb
}

# init_cluster OPTION…: the quick start, with two checks and a notify program.
init_cluster() {
    sudo flip init web1=10.0.0.1 web2=10.0.0.2 --address 10.0.0.50,10.0.0.51 \
        --check http://127.0.0.1/ --check tcp:443 "$@" >/shared/printed
    systemctl enable --now flip
}

add_notify_program() {
    eventually flip status
    flip system set ip notify=/usr/local/bin/notify
}

member() { flip members | grep -q "^$1 "; }
is_down() { flip members | grep -q "^$1 *down "; }
votes() { flip members --json | tr -d ' \n' | grep -o "\"id\":\"$1\"[^}]*" | grep -q '"votes":true'; }
item() { flip why "$1" >/dev/null 2>&1; }
has_system() { flip export | grep -q "^      \"$1\": {"; }
has_address() { ip -o address show to "$1" | grep -q .; }
holds_no_address() { ! ip -o address | grep -q /32; }
has_three_voters() { says 'quorum 2' flip status || says 'quorum 3' flip status; }
has_no_drop_item() { ! flip items | grep -q ' drop '; }

# Types a block in which e7 and af stand for the old and the new key that the last block has listed.
with_real_key_ids() {
    local old new
    old=$(awk '/^[0-9a-f][0-9a-f] / && /active/ { print $1 }' /shared/printed)
    new=$(awk '/^[0-9a-f][0-9a-f] / && !/active/ { print $1 }' /shared/printed | tail -1)
    sed -e "s/ af / $new /;t" -e "s/ e7 / $old /" | sh -e
}

# Lets web1 and web2 hold the items of all systems.
join_all_systems() {
    local systems
    systems=$(flip export | sed -n '/^    "system": {/,$s/^      \("[a-z]*"\): {$/\1/p' | paste -sd,)
    flip server set web1 "systems=[$systems]"
    flip server set web2 "systems=[$systems]"
}

# add_unit NAME COMMAND: a service that is not enabled.
add_unit() {
    printf '[Service]\nExecStart=%s\n[Install]\nWantedBy=multi-user.target\n' "$2" | save "/etc/systemd/system/$1.service"
    systemctl daemon-reload
}

# enable_unit NAME: here and on hosts that come later.
enable_unit() {
    local wants=/etc/systemd/system/multi-user.target.wants
    systemctl daemon-reload
    systemctl enable --now "$1"
    mkdir -p "/shared/files$wants"
    cp -a "$wants/$1.service" "/shared/files$wants"
}

# A worker that ignores signals, and has a process outside of its session.
add_worker() {
    printf '#!/bin/sh\ntrap "" TERM HUP INT\nsetsid sleep 86400 &\nexec sleep 86400\n' | save /usr/bin/worker 755
    add_unit worker $'/usr/bin/worker --queue mails\nTimeoutStopSec=2'
}

worker_pids() { pgrep --full '^sleep 86400'; }

# On the holder: all processes of the worker end with its `flip run`, and systemd starts it again.
kill_flip_run() {
    local pid before
    flip holds mails || return 0
    eventually worker_pids

    before=$(worker_pids)
    systemctl kill --kill-who main --signal KILL worker
    for pid in $before; do
        eventually test ! -e "/proc/$pid"
    done
    eventually worker_pids
}

# The consumer of a queue, from the examples in the package.
add_consumer() {
    local page=/usr/share/doc/flip-cluster/examples/systemd/README.md
    sed -n '/^#!\/bin\/sh/,/^```/{/^```/!p}' $page | save /usr/local/bin/consume 755
    sed -n '/^# .*consumer.service/,/^```/{/^```/!p}' $page | save /etc/systemd/system/consumer.service
    printf '#!/bin/sh\n' | save /usr/local/bin/work-on 755
    echo job | save /srv/queue/1
    enable_unit consumer
}

# Runs the job of a line for cron now.
as_cron() {
    local command
    read -r _ _ _ _ _ _ command
    sh -c "$command"
}

# A PostgreSQL whose disk is a folder that all hosts share.
add_database() {
    echo '/shared/disk /srv/db none bind,noauto' | save /etc/fstab
    mkdir -p /shared/disk /srv/db /shared/files/srv/db

    if [[ ! -d /shared/disk/main ]]; then
        rm -rf /etc/postgresql/*
        mount /srv/db
        pg_createcluster 15 main --datadir /srv/db/main --pgoption 'listen_addresses=*' -- --no-sync
        umount /srv/db
        cp -a --parents /etc/postgresql /shared/files
    fi
    cp -a /shared/files/etc/postgresql /etc
    systemctl daemon-reload
}

# The hosts have no device, so systemd opens none, and flip reads these files instead of the kernel's.
fake_watchdog_device() {
    local device=/sys/class/watchdog/watchdog0
    mount -t tmpfs tmpfs "${device%/*}"
    mkdir $device
    echo active >$device/state
    echo 5 >$device/timeout
    printf '[Unit]\nBefore=flip.service\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=bash -c "%s"\n[Install]\nWantedBy=multi-user.target\n' \
        '. /shared/helpers.sh; fake_watchdog_device' >/etc/systemd/system/fake-device.service
    systemctl --quiet --no-reload enable fake-device
}

runs_database() { pgrep -x postgres && mountpoint /srv/db && has_address 10.0.0.60; }
main_pid() { systemctl show --value --property MainPID "$1"; }

# with_reinstall PACKAGE: types the input. The hosts have no mirror, so `apt upgrade` only runs the scripts with which that
# package stops and starts its service.
with_reinstall() {
    sed "s/^apt upgrade/DEBIAN_FRONTEND=noninteractive dpkg-reconfigure $1/" | sh -e
}

# serve PORT STATUS: lets nginx answer at another port.
serve() {
    echo "server { listen $1; return $2; }" >"/etc/nginx/conf.d/$1.conf"
    systemctl reload nginx
}

# A chat whose webhook writes each message to /shared/chat.
add_chat() {
    echo 'log_format body escape=none $request_body;
        server { listen 8065; access_log /shared/chat body; location / { proxy_pass http://127.0.0.1; } }' |
        save /etc/nginx/conf.d/chat.conf
    echo http://127.0.0.1:8065/hook | save /etc/flip/webhook
    systemctl reload nginx
}

# keepalived, as its users configure it.
add_keepalived() {
    local n=${HOSTNAME#web}
    mkdir -p /etc/keepalived "/shared/$HOSTNAME"
    tee /etc/keepalived/keepalived.conf >"/shared/$HOSTNAME/keepalived.conf" <<END
vrrp_instance SHOP {
    interface eth0
    virtual_router_id 51
    priority $((160 - 10 * n))
    unicast_src_ip 10.0.0.$n
    unicast_peer {
$(printf '        10.0.0.%s\n' 1 2 3 | grep -v "$n$")
    }
    virtual_ipaddress {
        10.0.0.50
        10.0.0.51
    }
}
END
    systemctl enable --now keepalived
}

# check_system NAME KEYS: checks a config with the system in the input, on two servers with these settings.
check_system() {
    cat >/root/example.json <<END
{ "key": "$(cat /etc/flip/key)", "cluster": { "system": { $(cat) } }, "servers": {
  "a": { "ip": "192.0.2.1", "systems": ["$1"], "config": { $2 } },
  "b": { "ip": "192.0.2.2", "systems": ["$1"], "config": { $2 } }, "c": { "ip": "192.0.2.3" } } }
END
    flip check --config /root/example.json
}

# Runs each line of the input on a terminal. One that goes on is ended after two seconds.
briefly() {
    local command
    while read -r command; do
        TERM=xterm timeout 2 script --quiet --return --command "$command" /dev/null </dev/null || (($? == 124))
    done
}

# Starts the command in the input, and returns when it waits for the operator.
until_it_waits() {
    local command
    command=$(cat)
    { eval "$command" && echo DONE; } >/shared/waiting 2>&1 </dev/null &
    eventually grep Waiting /shared/waiting
}

has_ended() { eventually says DONE cat /shared/waiting; }

# Runs the input as a user who is not root, in that user's home.
as_user() {
    id user >/dev/null 2>&1 || useradd --create-home --shell /bin/bash user
    runuser -u user -- bash -ec 'cd; . /shared/helpers.sh; eval "$(cat)"'
}

# user_saves PATH: writes the input to a file of that user.
user_saves() {
    runuser -u user -- sh -c 'cd; mkdir -p "$(dirname "$0")"; cat >"$0"' "$1"
}

# Starts each line of the input as that user, as if in a terminal of its own.
in_terminals() {
    local command
    while read -r command; do
        systemd-run --quiet --uid user --working-directory /home/user sh -c "exec $command"
    done
}

# in_root_terminal FOLDER: the same for one line, as root.
in_root_terminal() {
    systemd-run --quiet --working-directory "$1" sh -c "exec $(cat)"
}

starter_script() {
    local folder
    folder=$(mktemp -d)
    flip init --script hello.lua --config "$folder/cluster.json" >/dev/null
    cat "$folder/scripts/hello.lua"
}

# logged_last TEXT OTHER: whether the running daemon has logged the text, and not the other one since.
logged_last() {
    journalctl --output cat "_SYSTEMD_INVOCATION_ID=$(systemctl show --value --property InvocationID flip)" |
        grep -o -e "$1" -e "$2" | tail -1 | grep -q "$1"
}

# logs TEXT: waits until flip has logged the text.
logs() { eventually says "$1" journalctl SYSLOG_IDENTIFIER=flip; }

# Prints what flip has logged since the last call. Stalls and changes of sysctls depend on this machine.
new_log_lines() {
    journalctl --quiet --output cat --cursor-file /root/cursor SYSLOG_IDENTIFIER=flip |
        sed -E "/this process was paused|^changed .proc/d; s/after [0-9]+ m?s/after TIME/; s/process [0-9]+/process PID/; s/^/$HOSTNAME: /"
}

report() {
    flip status || true
    flip members || true
    journalctl --no-pager --output short-precise --no-hostname --lines 60 --unit 'flip*'
}
