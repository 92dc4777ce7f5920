"""Logs and traces, for all packages.

- logs.py: the rules for every log line
- audit.py: the lines that record operators' changes
- tracing.py, spans.py: whether this process traces, and its OpenTelemetry spans
"""
