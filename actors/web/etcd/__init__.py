"""etcd's v3 API on the key-value store (docs/operations/etcd.md), so that etcd's clients can use Quorate.

A transport, JSON or gRPC, decodes a call and passes it to a service, such as KV or Watch. The services know no
transport. To follow a call, read grpc_api.py or json_api.py, then services.py, keys.py, store_client.py and backend.py.

- methods.py, messages.py, errors.py: the table of methods, and what storage/kv/messages/etcd_protocol.py lacks
- services.py: a call's way to its handler; sizes.py: the memory that its result may need
- keys.py, watch.py, locks.py: the services KV and Lease, Watch, Lock and Election
- feed.py, encoded_events.py: the changes that all watchers share
- deadlines.py: how long a call may take
- pipeline.py: a stream's requests, carried out together
- cluster.py, auth.py: Cluster and Maintenance, Auth and the rights of a caller
- snapshot.py: a backup as the stream of Maintenance/Snapshot
- store_client.py: requests about keys and leases, as commands and queries of the store
- backend.py: requests to the gateway, in batches
- actor.py: the port
- json_api.py, json_codec.py: the methods as JSON; exchanges.py, json_http2.py: their requests by HTTP/1 and HTTP/2
- grpc_api.py, grpc_codec.py: the methods over gRPC, on the connections of grpc/
- grpc_direct.py: gets, puts and updates without a task
- traced.py: spans of OpenTelemetry
"""
