# flip as the load balancer of a cluster on one LAN: see docs/kubernetes.md.
# Replace the nodes, the interface, the range and the image, and create the key:
#
#   kubectl apply -f load-balancer.yaml
#   flip keygen | kubectl -n flip create secret generic flip --from-file=key=/dev/stdin
#   kubectl label nodes node1 node2 node3 flip=yes
#
# A node that gets the label later joins by itself.
apiVersion: v1
kind: Namespace
metadata:
  name: flip
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ConfigMap
metadata: { name: flip, namespace: flip }
data:
  cluster.json: |
    {
      "key_file": "/etc/flip-key/key",
      "servers": {
        "node1": { "ip": "10.0.0.1", "systems": ["ip"] },
        "node2": { "ip": "10.0.0.2", "systems": ["ip"] },
        "node3": { "ip": "10.0.0.3", "systems": ["ip"] }
      },
      "join_systems": ["ip"],
      "cluster": { "system": { "ip": {
        "pool": { "script": "kubernetes" },
        "failback": "never",
        "config": {
          "interface": "eth0",
          "range": ["10.0.0.128-10.0.0.250"]
        }
      } } }
    }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: flip, namespace: flip }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: flip }
rules:
  - { apiGroups: [""], resources: [services, nodes], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [services/status], verbs: [patch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: flip }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: flip }
subjects:
  - { kind: ServiceAccount, name: flip, namespace: flip }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: flip, namespace: flip }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: flip }
  # A restarted server takes addresses again only after some seconds.
  minReadySeconds: 10
  template:
    metadata:
      labels: { app.kubernetes.io/name: flip }
    spec:
      serviceAccountName: flip
      hostNetwork: true
      priorityClassName: system-node-critical
      nodeSelector: { flip: "yes" }
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, effect: NoSchedule }
      containers:
        - name: flip
          # Built from examples/container/Containerfile.
          image: flip
          imagePullPolicy: IfNotPresent
          args: [--config, /etc/flip/cluster.json, --id, $(NODE_NAME)]
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          livenessProbe:
            exec: { command: [/usr/bin/flip, members] }
            timeoutSeconds: 5
          # With `minReadySeconds`, a rolling update stops at a node whose daemon does not come up.
          readinessProbe:
            exec: { command: [/usr/bin/flip, members] }
            timeoutSeconds: 5
          resources:
            requests: { cpu: 50m, memory: 64Mi }
          securityContext:
            capabilities: { drop: [ALL], add: [NET_ADMIN, NET_RAW] }
          volumeMounts:
            - { name: config, mountPath: /etc/flip, readOnly: true }
            - { name: key, mountPath: /etc/flip-key, readOnly: true }
            - { name: state, mountPath: /var/lib/flip }
      volumes:
        - { name: config, configMap: { name: flip } }
        - { name: key, secret: { secretName: flip, defaultMode: 0400 } }
        - { name: state, hostPath: { path: /var/lib/flip, type: DirectoryOrCreate } }
