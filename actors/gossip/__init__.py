"""Membership: SWIM with Lifeguard, as Serf has it. A core without clock and network decides; an actor carries it out.

- actor.py: the actor, and what it stores in serf.db
- core.py: the core as a whole; its table says what handles each message
- state.py, members.py, member.py: who is alive, the table of members, and what is known of one
- failure_detector.py: probes; dissemination.py: gossip, and exchanges of all that two members know
- join.py, leave.py, bootstrap.py, name_conflicts.py: coming, going, starting a cluster, two servers with one name or id
- second_cluster.py: calling the addresses at which founders would wait, and reporting another cluster
- same_deployment.py, cluster_name.py: telling the own cluster from a neighbour with the same key, by peers and by name
- peer_names.py: the addresses that the names of peers stand for
- events.py: user events and queries; tags.py, pattern.py: choosing members
- config.py: every number, by profile; coordinates.py: round trips by Vivaldi
- messages.py, context.py, report.py: messages and effects, what the parts of the core share, what can be asked
"""
