"""What commands are built from.

- config_file.py: options from a TOML file
- remote.py: the server that a command asks
- option_types.py: texts, words, tags, times and paths, as people write them
- environment.py: the environment variables of options
- groups.py: command groups, which suggest a command for a misspelled one
- printing.py, atomic_file.py: printing, and writing a file completely or not at all
- log_setup.py, trace_setup.py: the logging and tracing of a server's process
"""
