"""`run`: a server and an application as one unit.

- command.py: checks the settings, and replaces itself with the supervisor
- supervisor.py: starts, signals and ends both; it imports only from transport/system/, and so stays small
- server.py: the server's process

`hosted` in the application finds the server by quorate/hosting/guest.py. The *grace* is the time between SIGTERM and
the platform's SIGKILL.
"""
