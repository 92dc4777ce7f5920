"""On the leader, the reconciler brings the Raft configuration in line with gossip's members, one change at a time.

- actor.py, messages.py: the actor, which asks gossip and Raft, and carries the change out. Read actor.py first.
- leaving.py: takes this server out of its cluster for good
- plan.py: the rules that choose the next change
- zones.py: which servers may fail together, and how evenly their votes are spread
- readiness.py: when a server that has started has the vote that it needs to be ready
- stop_plan.py: what a stopping server does with its leadership and its vote, and when it stays for a final backup
"""
