"""What commands are built from.

- remote.py: the server that a command asks
- instance_names.py: the option that names an instance of a replicated class
- groups.py: command groups, which suggest a command for a misspelled one
- printing.py, atomic_file.py: printing, and writing a file completely or not at all
"""
