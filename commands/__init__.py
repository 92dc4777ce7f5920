"""The command line.  Each command is a click command, and most ask a running server.

- root.py: the command tree, exit codes and error lines
- common/: asking a server, and printing; the types of options and --config are in quorate/settings/

Servers on this machine:

- start.py, second_server.py: `start` runs a server in this process, or says how to start it beside another server
- run/: `run` runs a server and an application as one unit
- cluster.py, local_cluster.py: `cluster` starts and stops several servers
- install_service.py: `install-service` sets a server up under systemd
- check.py, recover.py: `check` and `recover` work on the data directory of a stopped server; `check` also reads backups

Commands for a running server:

- status.py: `status`, `health`, `info` and `rtt`
- indexes.py: `index` lists a class's indexes, and drops one
- sizes.py: `sizes` shows which tables fill the store
- methods.py: `methods` shows the statistics of replicated classes
- join_leave.py: `join`, `leave` and `force-leave`
- members.py, tags.py, events.py, raft.py, actors.py, keys.py: members, events, Raft, actors and cluster keys
- kv.py, verify.py, replicas.py: the key-value store, comparing its replicas, and choosing among them
- backups/, restore/: `backup` and `restore`
- exports/: `export` and `import`
- move/: `move` copies a running etcd into Quorate, or back
- locks.py, lock_guardian.py: `lock`, `elect` and `lease`, and the process between `lock` and its command
- guarded_command.py: how `lock` starts and ends that process
- monitor.py, top.py, page.py, console.py, debug.py: watching a server, and collecting information about a problem

Others: tokens.py has `tokens`; version.py has `version` and `completion`.
"""
