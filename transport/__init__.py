"""All that moves bytes: mailboxes, links between servers, the wire codec, keys and the client. Knows no actor.

- wire.py: frames and message classes; mailbox.py: where frames for one actor wait
- links/: all the traffic between servers; client/: clients and their protocol
- names.py, address_choice.py: which address of a host name is connected to
- keys.py: the key file, limited keys, the ring of a rotation
- silence.py: whether the other end is slow or gone; forks.py, forked_loop.py, descriptors.py: processes, their event
  loops and files; greenlets.py: threads under gevent
- logs.py: rules for every log line; audit.py: the lines of operators' changes; tracing.py, spans.py: traces
- address.py, text.py, paths.py, decoding.py, errors.py, limits.py, clock.py: what all of it uses
"""
