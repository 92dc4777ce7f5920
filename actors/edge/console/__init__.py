"""The console: aiomonitor beside the server, for people who look inside while it runs.

- actor.py: the actor that starts and stops it
- ports.py: its ports
- access.py: who may use them
- commands.py: its commands
- views.py: a server's answers as text, also for the command line
"""
