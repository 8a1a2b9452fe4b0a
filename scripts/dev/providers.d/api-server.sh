# shellcheck shell=bash
# Part of scripts/dev/providers: starts a Kubernetes API server on the client. `k` is kubectl for it.

for tool in etcd kube-apiserver kubectl openssl; do
    command -v "$tool" >/dev/null || die "$tool is missing; see scripts/dev/providers --help"
done
api=https://$LAB_NET.100:6443
openssl genrsa -out "$LAB/accounts.key" 2048 2>/dev/null
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=api -keyout "$LAB/api.key" \
    -addext "subjectAltName=IP:$LAB_NET.100" -addext basicConstraints=CA:false -out "$LAB/api.pem" 2>/dev/null
echo admin-token,admin,1,system:masters >"$LAB/tokens.csv"
echo '{"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["ResponseStarted", "ResponseComplete"],
    "rules": [{"level": "Metadata", "users": ["system:serviceaccount:flip:flip"]}]}' >"$LAB/audit.json"
cat >"$LAB/kubeconfig" <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "lab", "users": [{"name": "admin", "user": {"token": "admin-token"}}],
 "clusters": [{"name": "lab", "cluster": {"server": "$api", "certificate-authority": "$LAB/api.pem"}}],
 "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "admin"}}]}
END
k() { on c kubectl --kubeconfig "$LAB/kubeconfig" --cache-dir "$LAB/cache" "$@"; }
background c etcd etcd --data-dir "$LAB/etcd" --unsafe-no-fsync
background c api kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$LAB_NET.100" \
    --tls-cert-file "$LAB/api.pem" --tls-private-key-file "$LAB/api.key" --token-auth-file "$LAB/tokens.csv" \
    --authorization-mode RBAC --service-account-issuer "$api" --service-account-key-file "$LAB/accounts.key" \
    --service-account-signing-key-file "$LAB/accounts.key" --service-cluster-ip-range 10.96.0.0/16,fd96::/112 \
    --audit-policy-file "$LAB/audit.json" --audit-log-path "$LAB/audit.log"
api_pid=$!
is_ready() { sleep 1 && on c curl -fs --cacert "$LAB/api.pem" -H 'Authorization: Bearer admin-token' "$api/readyz"; }
wait_for 240 is_ready || die "the API server did not start: $(tail -n 5 "$LAB/api.out")"
