"""Helpers for all packages. They know nothing of clusters.

- text.py, paths.py, decoding.py: text, paths and MessagePack from outside
- interrupts.py: tells what a signal's handler did from what the interrupted code did
- annotations.py: a program's signatures and annotations, also with names that only a type checker knows
- newer_python.py: what only the newer of the supported Pythons has, such as lazy imports
- public.py: public classes show as `quorate.NAME`
- program_name.py: the name of this program in lines that a user can paste
"""
