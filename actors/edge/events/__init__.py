"""Events of the cluster: streams of them for clients, and commands that are run on them.

- actor.py, messages.py: the actor, and the messages that it handles beside gossip's
- member_events.py, coalescing.py: Serf's member events, and those of a short time taken together
- runner.py: runs the commands of --event-handler
- stream.py, event_json.py: the streams that clients follow, and their entries
"""
