# shellcheck shell=bash
# Part of scripts/dev/providers: many Services. Their addresses are in a subnet of their own, which the client has on
# its link. kube-proxy does not run, so an address answers pings.

# shellcheck source=scripts/dev/providers.d/api-server.sh
. scripts/dev/providers.d/api-server.sh

count=500
rest_seconds=60
net=10.78

k apply -f examples/kubernetes/load-balancer.yaml >/dev/null
k -n flip create token flip >"$LAB/token"
k -n flip get configmap flip -o 'jsonpath={.data.cluster\.json}' | sed "s/10\.0\.0\./$LAB_NET./g; s/\"node/\"h/; s|/etc/flip-key/||
    s|\"range\": .*|\"range\": \"$net.0.0/22\", \"api_server\": \"$api\", \"ca_file\": \"api.pem\", \"token_file\": \"token\"|" \
    >"$LAB/cluster.json"
on c ip route add "$net.0.0/22" dev eth0

# post PATH: creates the objects on its standard input, one in each line, over one connection.
post() {
    local object
    while read -r object; do
        printf 'next\nurl %s\nheader "Authorization: Bearer admin-token"\nheader "Content-Type: application/json"\n' "$api$1"
        printf 'cacert %s\noutput /dev/null\ndata %s\n' "$LAB/api.pem" "${object// /}"
    done | tail -n +2 | on c curl -sS --config -
}

add_node() {
    echo '{"metadata": {"name": "h'"$1"'"}, "status": {"conditions": [{"type": "Ready", "status": "True"}],' \
        '"addresses": [{"type": "InternalIP", "address": "'"$LAB_NET.$1"'"}]}}' | post /api/v1/nodes
}

# slice SERVICE HOST…: says that the Service has a pod on each of these hosts.
slice() {
    local host endpoints=''
    for host in "${@:2}"; do endpoints+='{"addresses": ["'"$LAB_NET.${host#h}"'"], "nodeName": "'"$host"'"},'; done
    echo '{"addressType": "IPv4", "metadata": {"name": "'"$1"'", "labels": {"kubernetes.io/service-name": "'"$1"'"}},' \
        '"endpoints": ['"${endpoints%,}"']}'
}

service() {
    echo '{"metadata": {"name": "'"$1"'"}, "spec": {"type": "LoadBalancer", "externalTrafficPolicy": "'"$2"'", "ports": [{"port": 80}]}}'
}

services=/api/v1/namespaces/default/services
slices=/apis/discovery.k8s.io/v1/namespaces/default/endpointslices
published() { k get services -o 'jsonpath={range .items[*]}{.metadata.name} {.status.loadBalancer.ingress[*].ip}{"\n"}{end}' | awk 'NF == 2'; }
has_published() { sleep 1 && (($(published | wc -l) == $1)); }

for n in 1 2 3; do
    add_node "$n"
    start "h$n"
done
expect "the cluster becomes healthy" wait_for 60 is_well

began=$SECONDS
# A Local Service has pods on two of the three nodes.
for ((n = 0; n < count; n += 2)); do slice "s$n" "h$((n % 3 + 1))" "h$(((n + 1) % 3 + 1))"; done | post "$slices"
for ((n = 0; n < count; n++)); do
    if ((n % 2 == 0)); then service "s$n" Local; else service "s$n" Cluster; fi
done | post "$services"
made=$SECONDS
expect "$count Services get addresses" wait_for 300 has_published "$count"
say "they were made in $((made - began)) s, and published $((SECONDS - made)) s later"
expect "the cluster is healthy" wait_for 60 is_well

published >"$LAB/published"
all_answer() {
    local address
    while read -r _ address; do answers "$address" >/dev/null || answers "$address" || return 1; done <"$LAB/published"
}
is_where_its_pods_are() {
    local name address n
    while read -r name address; do
        n=${name#s}
        ((n % 2 == 1)) || ! grep -qF " $address/" "$LAB/on.h$(((n + 2) % 3 + 1))" || return 1
    done <"$LAB/published"
}
expect "all answer" all_answer
for n in 1 2 3; do on "h$n" ip -o address >"$LAB/on.h$n"; done
expect "no Local one is on a node without its pods" is_where_its_pods_are

ticks() { awk '{ print $14 + $15 }' "/proc/${lab_pid[$1]}/stat"; }
declare -A before
for n in 1 2 3; do before[$n]=$(ticks "h$n"); done
sleep "$rest_seconds"
for n in 1 2 3; do
    awk -v "ticks=$(($(ticks "h$n") - before[$n]))" -v "hz=$(getconf CLK_TCK)" -v "seconds=$rest_seconds" -v "n=$n" \
        'BEGIN { printf "h%d at rest: %.1f %% of a core\n", n, 100 * ticks / hz / seconds }'
done

# The client pings every address of the holder, so the figure is that of the slowest one.
for ((round = 0; round < rounds; round++)); do
    counts=$(for n in 1 2 3; do echo "$(on "h$n" ip -o address | grep -cF " $net.") h$n"; done)
    holder=$(sort -n <<<"$counts" | tail -n 1 | cut -d ' ' -f 2)
    on "$holder" ip -o address | grep -oE "$net\.[0-9.]+" >"$LAB/held"
    on c python3 scripts/dev/providers.d/ping_all.py 4 <"$LAB/held" >"$LAB/gap" &
    pings=$!
    wait_for 20 grep -q ready "$LAB/gap"
    power_off "$holder"
    wait "$pings"
    tail -n 1 "$LAB/gap" >>"$LAB/gaps.power"
    say "$holder had $(wc -l <"$LAB/held") addresses"
    power_on "$holder"
done
report power "the node with the most addresses loses its power"

lab_plug h4 4
add_node 4
start h4
has_joined() { flip h1 members | grep -E '^h4 .* up'; }
expect "a node that the config does not list joins" wait_for 60 has_joined
slice new h4 | post "$slices"
service new Local | post "$services"
is_on_new_node() { is_held "$(published | awk '$1 == "new" { print $2 }')" h4; }
expect "and serves a Service whose pod it has" wait_for 60 is_on_new_node

kill -KILL "$api_pid"
says_pool_fails() { { flip "$1" status || true; } | grep 'the pool of system ip fails'; }
expect "without the API server, every node says that the pool fails" wait_for 60 says_pool_fails h3
expect "and all addresses answer" all_answer
