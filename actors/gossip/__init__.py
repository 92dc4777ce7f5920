"""Gossip finds the servers and detects their failures. The protocol is SWIM with Lifeguard, as in Serf.

A *member state* is what is known of one member (member.py), and its *teller* is the member from which it came. In a
*state exchange*, two members send each other all the member states that they know. A `peer` is a value of --peer, which
is an address or a DNS name. A member *calls* an address by sending a `Join` to where founders may be waiting. A
*neighbour* is a cluster of another deployment that has the same key, and has got a member's former address.

- actor.py: the actor, and what it stores in serf.db. Read this file first.
- core.py: the protocol's entry point, with a table of the handlers for all messages
- state.py, members.py, member.py: deciding who is alive, the table of members, and the state of one member
- failure_detector.py: probing the members
- dissemination.py: spreading news, and exchanging the whole state with another member
- join.py, leave.py, bootstrap.py: joining, leaving and founding a cluster
- name_conflicts.py: two servers with the same name or id
- second_cluster.py: preventing a second cluster, and reporting one that exists
- same_deployment.py, cluster_name.py: telling this cluster from a neighbour with the same key
- peer_names.py: resolving the DNS names of peers
- events.py: user events and queries
- tags.py, pattern.py: tags, and the patterns that select members
- config.py: the settings and their profiles
- coordinates.py: estimating round-trip times
- messages.py, context.py, report.py: the messages and effects, the core's shared state, and its status reports
"""
