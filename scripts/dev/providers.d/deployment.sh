# shellcheck shell=bash
# Part of scripts/dev/providers. There is no kubelet, so this reports the state of a pod itself.

command -v kube-controller-manager >/dev/null || die "kube-controller-manager is missing; see scripts/dev/providers --help"
# shellcheck source=scripts/dev/providers.d/api-server.sh
. scripts/dev/providers.d/api-server.sh
background c controllers kube-controller-manager --kubeconfig "$LAB/kubeconfig" --leader-elect=false --secure-port 0

k label namespace default pod-security.kubernetes.io/{enforce,warn}=restricted >/dev/null
expect "the API server accepts the manifest without a warning" \
    k apply --validate=strict --warnings-as-errors -f examples/deployment/shop.yaml

has() { [[ $(k get "${@:3}" -o "jsonpath=$2") == "$1" ]]; }
expect "the Deployment gets its pods" wait_for 60 has 5 '{.status.replicas}' deployment shop
expect "the disruption budget covers them" wait_for 60 has 5 '{.status.expectedPods}' pdb shop

pod=$(k get pods -o 'jsonpath={.items[0].metadata.name}')
k create -f - >/dev/null <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node1",
    "labels": {"topology.kubernetes.io/zone": "zone-a"}}}'
k create -f - >/dev/null <<<'{"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "'"$pod"'"},
    "target": {"kind": "Node", "name": "node1"}}'
k patch pod "$pod" --subresource status --type merge -p '{"status": {"phase": "Running", "podIP": "10.244.0.5",
    "podIPs": [{"ip": "10.244.0.5"}], "conditions": [{"type": "Ready", "status": "False"}]}}' >/dev/null

is_listed() { has "$2" '{.items[*].endpoints[*].conditions.ready}' endpointslices -l "kubernetes.io/service-name=$1"; }
expect "a pod that is not ready is among the seeds" wait_for 60 is_listed shop-members true
expect "and gets no requests" wait_for 60 is_listed shop false
say "the pod's zone: $(k get pod "$pod" -o 'jsonpath={.metadata.labels.topology\.kubernetes\.io/zone}')"

# type_line TEXT: runs the command of docs/orchestrators.md that begins so.
type_line() { eval "$(grep "^$1" docs/orchestrators.md | sed 's/kubectl /k /g')"; }
load_delay='{.spec.template.spec.containers[0].env[?(@.name=="LOAD_MS")].value}'
expect "the manual's secret is accepted" type_line "kubectl create secret"
# No kubelet would confirm the end of the pod that has a node.
k delete pod "$pod" --force >/dev/null 2>&1
expect "its command deletes a pod" type_line "kubectl delete pod"
type_line "kubectl set env" >/dev/null
expect "its bad release gets one pod" wait_for 60 has "never 1" "$load_delay {.status.updatedReplicas}" deployment shop
type_line "kubectl rollout undo" >/dev/null 2>&1
expect "and is undone" wait_for 60 has " 5" "$load_delay {.status.updatedReplicas}" deployment shop
