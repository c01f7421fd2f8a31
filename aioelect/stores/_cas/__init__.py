"""The lease algorithm for servers that offer compare-and-set: Kubernetes, ZooKeeper and Consul.

The algorithm comes from client-go's `leaderelection` package. A lock is a key whose value, the lease, names the holder
and its ttl. Each acquisition, renewal and release is a conditional write, which succeeds only if the key hasn't changed
since it was read. A waiter takes over once it has seen a lease stay unchanged for the holder's ttl. The server never
expires a lease, so the only requirement on the server is that its writes are atomic.

Start with `driver.py`, which defines the operations that a server has to provide, and then read `store.py`.
"""
