# shellcheck shell=bash
# Part of scripts/dev/providers. The client also runs the control plane. There is no kubelet, so the daemons run on the
# hosts, with the config and the service account of the example's manifest.

command -v kube-proxy >/dev/null || die "kube-proxy is missing; see scripts/dev/providers --help"
# shellcheck source=scripts/dev/providers.d/api-server.sh
. scripts/dev/providers.d/api-server.sh

expect "the API server accepts the manifest" k apply -f examples/kubernetes/load-balancer.yaml
k -n flip create token flip >"$LAB/token"
k -n flip get configmap flip -o 'jsonpath={.data.cluster\.json}' | sed "s/10\.0\.0\./$LAB_NET./g; s/\"node/\"h/; s|/etc/flip-key/||
    s|\"range\": .*|\"range\": [\"$LAB_NET.128-$LAB_NET.240\", \"fd77::100/120\"], \"api_server\": \"$api\",\
    \"ca_file\": \"$LAB/api.pem\", \"token_file\": \"$LAB/token\"|" >"$LAB/cluster.json"
on c ip address add fd77::64/64 dev eth0
for n in 1 2 3; do
    on "h$n" ip address add "fd77::$n/64" dev eth0
    start "h$n"
done
expect "the cluster becomes healthy" wait_for 60 is_well

# manifest NAME [KEYS OF ITS SPEC]
manifest() {
    echo '{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "'"$1"'"},
        "spec": {'"${2:+$2,}"' "type": "LoadBalancer", "ports": [{"port": 80, "targetPort": 8080}]}}'
}
create() { manifest "$@" | k create -f - >/dev/null; }
addresses() { k get service "$1" -o 'jsonpath={.status.loadBalancer.ingress[*].ip}'; }
has() { [[ $(addresses "$1") == "$2" ]]; }
all_addresses() { k get services -o 'jsonpath={range .items[*]}{.metadata.name} {.status.loadBalancer.ingress[*].ip}{"\n"}{end}'; }
is_told() { k get events --field-selector "involvedObject.name=$1" | grep "$2"; }

create other '"loadBalancerClass": "example.com/other"'
create both '"ipFamilyPolicy": "RequireDualStack"'
expect "a Service gets an address of each family" wait_for 20 has both "$LAB_NET.128 fd77::100"
expect "IPv4 answers" wait_for 10 answers "$LAB_NET.128"
expect "IPv6 answers" wait_for 10 answers fd77::100
expect "a Service of another class gets none" has other ""
create wish "\"loadBalancerIP\": \"$LAB_NET.240\""
expect "a requested address is given" wait_for 20 has wish "$LAB_NET.240"
create rival "\"loadBalancerIP\": \"$LAB_NET.240\""
expect "but not twice" wait_for 20 is_told rival 'is in use'
k delete service wish >/dev/null
expect "until it is free" wait_for 20 has rival "$LAB_NET.240"
k delete service rival >/dev/null
is_gone() { [[ -z $(holders "$1") ]]; }
expect "the address of a deleted Service goes" wait_for 20 is_gone "$LAB_NET.240"

for ((round = 0; round < rounds; round++)); do
    gap drain "$LAB_NET.128" drain
    gap power "$LAB_NET.128" power_off
done

# Without its API, the cluster is `degraded` although it can fail over.
can_fail_over() { { flip h1 status || true; } | grep 'the remaining servers take over its items'; }
kill -STOP "$api_pid"
for ((round = 0; round < rounds; round++)); do is_repaired=can_fail_over gap hung "$LAB_NET.128" power_off; done
kill -CONT "$api_pid"
report drain "flip drain"
report power "the holder loses its power"
report hung "the same, while the API server hangs"
wait_for 60 is_ready
create after
expect "a new Service gets an address after that" wait_for 80 has after "$LAB_NET.129"

# One connection, because kubectl would limit the rate.
requests=()
for ((n = 0; n < 100; n++)); do
    requests+=(--next -fsS -o /dev/null --cacert "$LAB/api.pem" -H 'Authorization: Bearer admin-token'
        -H 'Content-Type: application/json' -d "$(manifest "many$n")" "$api/api/v1/namespaces/default/services")
done
began=${EPOCHREALTIME/[.,]/}
on c curl "${requests[@]:1}"
made=${EPOCHREALTIME/[.,]/}
wait_for 60 answers "$LAB_NET.229"
say "100 new Services, made in $(((made - began) / 1000)) ms: the last one answers" \
    "$(((${EPOCHREALTIME/[.,]/} - began) / 1000)) ms after the first was made"
all_answer() { for ((n = 130; n < 230; n++)); do answers "$LAB_NET.$n" || return 1; done; }
expect "so do all the others" all_answer

before=$(all_addresses)
for n in 1 2 3; do stop "h$n" KILL; done
rm -r "$LAB/state"
for n in 3 2 1; do start "h$n"; done
wait_for 60 is_well
expect "all answer after a restart without state" wait_for 30 answers "$LAB_NET.229"
expect "and no Service has another address" test "$before" = "$(all_addresses)"

for ((n = 0; n < 12; n++)); do manifest "rest$n"; done | k create -f - >/dev/null
is_full() { k get events | grep 'no free IPv4 address'; }
expect "a full range is reported" wait_for 30 is_full
k delete services --field-selector metadata.name!=kubernetes --wait=false >/dev/null

say "externalTrafficPolicy: Local, with kube-proxy"
for n in 2 3; do
    echo '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "h'$n'"},
        "status": {"conditions": [{"type": "Ready", "status": "True"}], "addresses": [{"type": "InternalIP", "address": "'"$LAB_NET.$n"'"}]}}' | k create -f - >/dev/null
    background "h$n" "proxy$n" kube-proxy --kubeconfig "$LAB/kubeconfig" --proxy-mode nftables --hostname-override "h$n" \
        --oom-score-adj 0 --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    mkdir "$LAB/pod$n"
    echo "pod$n" >"$LAB/pod$n/index.html"
    background "h$n" "pod$n" python3 -m http.server -d "$LAB/pod$n" 8080
done
wait_for 60 is_gone "$LAB_NET.240"
create local "\"externalTrafficPolicy\": \"Local\", \"loadBalancerIP\": \"$LAB_NET.240\""
is_served_by() { [[ $(on c curl -fs -m 0.5 "$LAB_NET.240") == "$1" ]]; }
for n in 3 2 3; do
    echo '{"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
        "metadata": {"name": "local", "labels": {"kubernetes.io/service-name": "local"}},
        "endpoints": [{"addresses": ["'"$LAB_NET.$n"'"], "nodeName": "h'$n'"}]}' | k apply -f - >/dev/null
    expect "the address follows the pod to h$n" wait_for 60 is_served_by "pod$n"
done
expect "nodes without a pod are standbys" wait_for 30 is_well

before=$(wc -l <"$LAB/audit.log")
sleep 120
say "at rest: $((($(wc -l <"$LAB/audit.log") - before) * 30)) requests an hour"
