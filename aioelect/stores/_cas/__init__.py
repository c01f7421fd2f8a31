"""The lease algorithm for servers that offer compare-and-set: Kubernetes, ZooKeeper and Consul.

It is that of client-go's `leaderelection`. Each grant, renewal and release is a conditional write, and a waiter takes
over once it has seen a lease unchanged for the holder's ttl. The server expires nothing, so safety depends only on its
writes being atomic. Start reading at `driver.py`, which is all that a server has to provide, and then `store.py`.
"""
