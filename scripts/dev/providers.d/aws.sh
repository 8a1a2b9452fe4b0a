# shellcheck shell=bash
# Part of scripts/dev/providers. The client is also the router of the VPC, and runs the cloud's API.

python3 -c 'import moto' || die "moto is missing: pip install 'moto[server]'"
background c cloud python3 scripts/dev/providers.d/ec2.py "$LAB" "$LAB_NET"
wait_for 180 test -s "$LAB/items.json" || die "moto did not start: $(tail -n 5 "$LAB/cloud.out")"
cat >"$LAB/cluster.json" <<END
{
    "key_file": "key", "mature": 200,
    "servers": {
        "h1": {"ip": "$LAB_NET.1", "systems": ["ip"]}, "h2": {"ip": "$LAB_NET.2", "systems": ["ip"]}, "h3": {"ip": "$LAB_NET.3"}
    },
    "cluster": {"system": {"ip": {
        "via": "aws", "failback": "never", "data": $(<"$LAB/items.json"),
        "config": {"interface": "eth0", "metadata": "http://$LAB_NET.100:5000", "endpoint": "http://$LAB_NET.100:5000"}
    }}}
}
END
expect "flip check has nothing to say" on h1 "$LAB_FLIP" check --strict --config "$LAB/cluster.json" --id h1
for n in 1 2 3; do start "h$n"; done
expect "the cluster becomes healthy" wait_for 60 is_well

addresses=(10.77.5.5 192.168.50.1 203.0.113.7)
for address in "${addresses[@]}"; do
    expect "$address answers" wait_for 10 answers "$address"
    expect "observe finds $address" on "$(holders "$address")" "$LAB_FLIP" hook run --config "$LAB/cluster.json" \
        --id "$(holders "$address")" ip observe "$address"
    for ((round = 0; round < rounds; round++)); do
        gap drain "$address" drain
        gap power "$address" power_off
    done
done
report drain "flip drain"
report power "the holder loses its power"

refuse_and_power_off() {
    touch "$LAB/refuse"
    power_off "$1"
    sleep 12
    rm "$LAB/refuse"
}
gap refused "${addresses[0]}" refuse_and_power_off
report refused "the same, while the API refuses for 12 s"

# The old holder serves for as long as the API refuses.
refuse_and_drain() {
    touch "$LAB/refuse"
    flip "$1" drain --no-wait >/dev/null
    sleep 5
    flip "$([[ $1 == h1 ]] && echo h2 || echo h1)" status >"$LAB/waiting" || true
    rm "$LAB/refuse"
    wait_for 30 flip "$1" drain
}
gap refused-drain "${addresses[0]}" refuse_and_drain
report refused-drain "flip drain, while the API refuses for 5 s"
expect "status says what it waits for" grep 'waiting.*EC2 answered 503' "$LAB/waiting"

flip h1 system set ip observe_interval=1000 >/dev/null
for address in "${addresses[@]}"; do
    holder=$(holders "$address")
    other=$([[ $holder == h1 ]] && echo h2 || echo h1)
    on "$other" "$LAB_FLIP" hook run --config "$LAB/cluster.json" --id "$other" ip alive "$address" >"$LAB/taken"
    is_routed() { [[ $(on c ip route show "$address") == *" via $LAB_NET.${holder#h} "* ]]; }
    expect "$address comes back when somebody else has moved it" wait_for 10 is_routed
done
flip h1 system set ip observe_interval=null >/dev/null

: >"$LAB/requests"
sleep 120
say "at rest, three addresses: $(($(grep -c '^api' "$LAB/requests") * 30)) requests an hour to EC2," \
    "$(($(grep -c '^metadata' "$LAB/requests") * 30)) to the metadata service"

touch "$LAB/wrong-key"
is_refused() { ! on h1 "$LAB_FLIP" hook run --config "$LAB/cluster.json" --id h1 ip alive "${addresses[1]}"; }
expect "a wrong key is refused" is_refused
