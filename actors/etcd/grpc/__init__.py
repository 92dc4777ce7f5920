"""gRPC below the services of etcd.  All but port.py and limits.py needs the extra `grpc`.

- port.py: tells gRPC from HTTP/1 on their common port, and answers where the extra is missing
- connection.py: a connection and its calls, on grpclib; h2_speedups.py makes it cheaper
- proto/, schema.py: the messages
"""
