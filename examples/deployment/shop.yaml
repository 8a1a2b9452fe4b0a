# The service of flip-cluster/examples/service.rs. docs/orchestrators.md gives the reason for each setting.
#
#   kubectl create secret generic shop --from-literal secret="$(openssl rand -hex 32)"
#   kubectl apply -f shop.yaml
---
# The seeds. Only the members use this name.
apiVersion: v1
kind: Service
metadata:
  name: shop-members
spec:
  clusterIP: None
  # A pod becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector:
    app: shop
  ports:
    - { name: udp-flip, port: 2200, protocol: UDP }
    - { name: tcp-flip, port: 2200, protocol: TCP }
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector:
    app: shop
  ports:
    - { name: http, port: 80, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  maxUnavailable: 1
  # Otherwise a cluster without a quorum would block the drain of its nodes.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app: shop
---
# The example's own data. flip stores nothing.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shop
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 1Gi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 5
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app: shop
  template:
    metadata:
      labels:
        app: shop
    spec:
      # More than the pause of preStop and the `grace` of the handlers together.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: shop
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: shop
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: shop
          image: shop:1
          ports:
            - { name: http, containerPort: 8080 }
            - { name: udp-flip, containerPort: 2200, protocol: UDP }
            - { name: tcp-flip, containerPort: 2200, protocol: TCP }
          env:
            - name: ADDR
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # With IPv6, write "[$(ADDR)]:8080".
            - { name: HTTP, value: "$(ADDR):8080" }
            - { name: SEEDS, value: shop-members }
            - { name: RECOVER_AFTER_S, value: "30" }
            - { name: STORE, value: /store }
            # It is empty unless Kubernetes copies the node's label to the pod.
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: SECRET
              valueFrom:
                secretKeyRef: { name: shop, key: secret }
            - name: ALSO_ACCEPT
              valueFrom:
                secretKeyRef: { name: shop, key: also-accept, optional: true }
          readinessProbe:
            httpGet: { path: /ready, port: http }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /live, port: http }
            periodSeconds: 10
            failureThreshold: 6
          lifecycle:
            # Until then, the Service `shop` may still send requests here.
            preStop:
              sleep:
                seconds: 5
          # There is no limit on CPU, because a throttled pod may lose its leases.
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: store, mountPath: /store }
      volumes:
        - name: store
          persistentVolumeClaim:
            claimName: shop
