# Runs three instances, one of which is the leader. KubernetesStore() uses the pod's service account and namespace.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 3
  selector:
    matchLabels:
      app: app
  template:
    metadata:
      labels:
        app: app
    spec:
      serviceAccountName: app
      # Keep this well above the elector's shutdown_timeout, so that the leader has time to release its Lease.
      terminationGracePeriodSeconds: 30
      containers:
        - name: app
          image: your-image:1.0
