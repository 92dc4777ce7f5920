"""A small gRPC server on asyncio, on which actors/web/etcd/grpc_api.py serves etcd's methods.

All files but port.py, frames.py, limits.py and status.py need the optional packages of the extra `grpc`.
The frames in this folder are HTTP/2 frames, and not those of Quorate's links.

- port.py: tells HTTP/2 from HTTP/1 on their common port, and answers where the extra is missing
- connection.py: a connection and its calls; status.py: the codes with which it ends them
- http2.py: streams and flow control, as a pure core; frames.py, headers.py: their bytes
- proto/, schema.py: the messages
"""
