# Scale the web pods of kubernetes.yaml on the backlog. KEDA reads the metrics of a store, so Prometheus is not needed.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata: { name: metrics }
spec:
  secretTargetRef: [{ parameter: token, name: shop, key: ZHERO_METRICS_TOKEN }]
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: { name: web }
spec:
  scaleTargetRef: { kind: Deployment, name: web }
  minReplicaCount: 2 # for the requests; the jobs would survive 0, because the stores keep them
  maxReplicaCount: 10
  triggers: # the trigger that asks for more pods wins
    # One pod for every 100 jobs that could start now. Paused jobs and jobs that a limit blocks do not count.
    - type: metrics-api
      authenticationRef: { name: metrics }
      metadata:
        url: http://store.shop.svc:8080/metrics
        authMode: bearer
        format: prometheus
        valueLocation: zhero_jobs{state="ready"}
        targetValue: "100"
    # Keep busy pods when the backlog is empty. A pod has 16 slots: two workers with 8 each.
    - type: metrics-api
      authenticationRef: { name: metrics }
      metadata:
        url: http://store.shop.svc:8080/metrics
        authMode: bearer
        format: prometheus
        valueLocation: zhero_jobs{state="running"}
        targetValue: "12"
