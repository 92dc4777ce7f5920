"""The command line.  Each command is a click command, and most ask a running server.

- root.py: the command tree, exit codes and error lines
- groups.py: groups of commands, which suggest a command for a word that is none
- environment.py: the environment variables of options
- option_types.py: texts, words, tags, times and paths, as people write them
- options.py: options from a TOML file, and the server that a command asks
- printing.py, whole_file.py: printing, and writing a file

Servers on this machine:

- start.py, logs.py, traces.py: `start` runs a server in this process, and sets up its logging and tracing
- cluster.py, local_cluster.py: `cluster` starts and stops several servers
- service.py: `install-service` sets a server up under systemd
- check_data_dir.py, recover.py: `check` and `recover` work on the data directory of a stopped server;
  `check` also reads backups

Commands for a running server:

- verify.py: `verify`
- status.py: `status`, `health`, `info` and `rtt`
- join_leave.py: `join`, `leave` and `force-leave`
- members.py, tags.py, events.py, raft.py, actors.py, keys.py: members, events, Raft, actors and cluster keys
- kv.py, backup.py, backup_source.py, restore.py: the key-value store and its backups
- restore_state.py: `restore` for a program's own state machine
- restore_keys.py, restore_batches.py: `restore` for the store, all at once or by ordinary writes
- restore_upload.py: sending a backup through the log
- move.py, moving/: `move` copies a running etcd into Quorate, or back
- locks.py, guardian.py: `lock`, `elect` and `lease`, and the process between `lock` and its command
- follow.py, top.py, console.py, debug.py: watching a server, and collecting information about a problem

Others: tokens.py, program.py
"""
