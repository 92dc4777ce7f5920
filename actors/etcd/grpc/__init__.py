"""gRPC below the services of etcd.  All but port.py, frames.py and limits.py needs the extra `grpc`.

- port.py: tells HTTP/2 from HTTP/1 on their common port, and answers where the extra is missing
- connection.py: a connection and its calls
- http2.py: streams and flow control, as a pure core; frames.py, headers.py: their bytes
- proto/, schema.py: the messages
"""
