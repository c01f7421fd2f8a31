# The permissions that KubernetesStore needs. Add the verb "list" if you want to run `aioelect ls`.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: app
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: aioelect
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: aioelect
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: aioelect
subjects:
  - kind: ServiceAccount
    name: app
