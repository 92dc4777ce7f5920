"""How a process is set up.  The command line and `hosted` both use it, so they read the same settings in the same way.

- server_options.py: the options of a server, and the `NodeConfig` that they give
- config_file.py: options from a TOML file
- environment.py: the class of options that are settings, and their environment variables
- destination.py: where a client connects if its program gives no address
- option_types.py: texts, words, tags, times and paths, as people write them
- reloading.py: what a running server takes from settings that it reads again
- log_setup.py, trace_setup.py: the logging and tracing of a server's process
"""
