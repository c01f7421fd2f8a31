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
      # This leaves time for the web server's requests, and then for the leader to stop and release its Lease.
      terminationGracePeriodSeconds: 45
      containers:
        - name: app
          image: your-image:1.0
