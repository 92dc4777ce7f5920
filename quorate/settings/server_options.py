"""The options of a server.  `start` and `hosted` read them alike, from the environment and from a file."""

from __future__ import annotations

import os
from typing import Any, Final

import click
from attrs import evolve
from click.core import ParameterSource

from actors.config import (
    BOOTSTRAP_EXPECT_MAX,
    DEFAULT_PORT,
    HISTORY_AGE_DEFAULT_S,
    HISTORY_SIZE_DEFAULT,
    MEMORY_PER_HISTORY,
    PROFILES,
    ConfigError,
    NodeConfig,
    RaftTiming,
)
from quorate.settings.config_file import config_option, name_origin
from quorate.settings.doubts import Usual, doubts_of
from quorate.settings.environment import CLIENT_OPTIONS, KeySetting, Setting, environment, unknown_variables
from quorate.settings.log_setup import FORMATS, LEVELS
from quorate.settings.option_types import (
    FILE,
    FOLDER,
    LOCATION,
    NON_EMPTY,
    TAGS,
    USUAL_BACKUP_INTERVAL,
    USUAL_WAIT,
    Choice,
    HostPort,
    Line,
    Name,
    Seconds,
    Size,
    joined,
    non_empty,
)
from transport import spelling
from transport.errors import QuorateError
from transport.telemetry.logs import logger

_log = logger("quorate.node")

DEFAULTS: Final = NodeConfig(data_dir="quorate-data")
_USUAL_RETENTION: Final = Usual(from_s=3600, meant_unit="d", may_be_months=True)


def _http(text: str) -> str:
    return "off" if text.lower() in ("off", "false", "no") else non_empty(text)


def _option(name: str, *more: str, **attributes: Any) -> click.Option:
    if "show_default" in attributes:
        attributes["default"] = getattr(DEFAULTS, name[2:].replace("-", "_"))
    return Setting([name, *more], envvar=environment(name), **attributes)


_OPTIONS: Final[list[click.Parameter]] = [
    _option(
        "--name",
        type=Name(non_empty),
        metavar="NAME",
        help=f"The server's name in the cluster.  [default: the host's name, with -PORT if that is not {DEFAULT_PORT}]",
    ),
    _option(
        "--cluster-name",
        type=NON_EMPTY,
        metavar="NAME",
        help="The cluster's name, such as production.  Servers with different names never join, and never take each "
        "other's --backup-to.  OLD:NEW renames a cluster.  [default: the stored name, or that of the other servers]",
    ),
    _option(
        "--bind",
        type=HostPort(),
        show_default=True,
        metavar="HOST:PORT",
        help="The address to listen on.",
    ),
    _option(
        "--advertise",
        type=HostPort(non_empty),
        metavar="HOST:PORT",
        help="The address at which others reach this server.  [default: that of --bind; for 0.0.0.0, the one that "
        "leads to the peers]",
    ),
    _option(
        "--peer",
        "peers",
        type=HostPort(),
        multiple=True,
        metavar="HOST:PORT",
        help="The address of a server to join.  Can be given several times.",
    ),
    _option(
        "--bootstrap-expect",
        type=click.IntRange(0, BOOTSTRAP_EXPECT_MAX),
        default=0,
        metavar="N",
        help="Start a new cluster of at least N servers: this one and all that --peer leads to.  It waits until all of "
        "them answer.",
    ),
    _option(
        "--data-dir",
        type=FOLDER,
        show_default=True,
        help="The folder for the server's data.",
    ),
    KeySetting(
        ["--key", "key_file"],
        envvar=environment("--key"),
        type=FILE,
        help="The key file of the cluster.  Without one, QUORATE_KEY_TEXT may hold the key itself.",
    ),
    _option("--secure", is_flag=True, help="Refuse everybody without a key or a token, also on this machine."),
    Setting(
        ["--closed/--no-closed"],
        envvar=environment("--closed"),
        default=None,
        help="Answer only /health and /ready without a key or a token, and tell no details there.  With a wildcard in "
        "--bind, other machines reach these too.  [default: closed under 'run' with a key, else not]",
    ),
    _option("--insecure-port", is_flag=True, help="Listen beyond this machine without a key."),
    _option("--insecure-http", is_flag=True, help="Serve HTTP and --etcd beyond this machine without tokens."),
    _option("--insecure", is_flag=True, help="The same as --insecure-port and --insecure-http together."),
    _option(
        "--http",
        type=HostPort(_http, is_of_a_server=False),
        metavar="HOST:PORT|off",
        help="The address for HTTP.  [default: the port after that of --bind, for this machine only]",
    ),
    _option(
        "--http-tokens",
        type=FILE,
        help="Serve HTTP and --etcd only to holders of a token in this file, which 'tokens generate' makes.",
    ),
    _option(
        "--http-host",
        "http_hosts",
        type=NON_EMPTY,
        multiple=True,
        metavar="NAME",
        help="A name under which browsers reach HTTP through a proxy, such as kv.example.org.  Can be given several "
        "times.",
    ),
    _option(
        "--etcd",
        type=HostPort(non_empty, is_of_a_server=False),
        metavar="HOST:PORT",
        help="Serve etcd's API at this address.  etcd's port is 2379.",
    ),
    _option(
        "--etcd-url",
        type=NON_EMPTY,
        metavar="URL",
        help="The URL that etcd's clients are told for this server.  [default: that of --etcd, with the host of "
        "--advertise for 0.0.0.0]",
    ),
    _option(
        "--tls-cert",
        type=FILE,
        help="Serve HTTP and --etcd only by TLS, with this certificate and its chain (PEM).  etcd calls it "
        "--cert-file.",
    ),
    _option("--tls-key", type=FILE, help="The key of --tls-cert (PEM, no password).  etcd calls it --key-file."),
    _option(
        "--tls-client-ca",
        type=FILE,
        help="Admit only clients with a certificate from a CA in this file (PEM).  To revoke certificates, append a "
        "CRL of each CA.  etcd calls it --trusted-ca-file.",
    ),
    _option(
        "--tls-client-names",
        is_flag=True,
        help="Give a request without a token the rights of the token that its certificate's common name (CN) names.",
    ),
    _option(
        "--monitor-port",
        type=click.IntRange(0, 65_535),
        default=0,
        help="Serve the console on this port and the next two; 0 for no console.",
    ),
    _option(
        "--tag",
        "tags",
        type=TAGS,
        multiple=True,
        metavar="K=V",
        help="A tag that the other servers see, such as zone=b.  Can be given several times.",
    ),
    _option(
        "--profile",
        type=Choice(PROFILES),
        metavar="|".join(PROFILES),
        help="The network for which timeouts are set.  [default: local if --bind is a loopback address, else lan]",
    ),
    _option(
        "--max-voters",
        type=click.IntRange(min=1),
        show_default=True,
        help="How many servers vote in Raft at most.  Others are standbys.",
    ),
    _option(
        "--min-voters",
        type=click.IntRange(min=1),
        show_default=True,
        help="Take the vote of a failed server only if at least this many voters remain.",
    ),
    _option(
        "--dead-server-timeout",
        type=Seconds(min=0, usual=Usual(from_s=300, meant_unit="h")),
        show_default="72 hours",
        metavar="SECONDS",
        help="Remove a server from Raft once it has been failed for this long; 0 for never.",
    ),
    _option(
        "--leave-on-stop",
        is_flag=True,
        help="Leave the cluster when stopped, so that an autoscaler can shrink it.  The last server stays.",
    ),
    _option(
        "--erase-on-stop",
        is_flag=True,
        help="Delete this server's copy of the data when it stops, if it has left or the final backup is stored.  It "
        "is for disks that outlast their containers unused, and needs --leave-on-stop and --backup-to.",
    ),
    _option(
        "--stop-timeout",
        type=Seconds(min=0, usual=USUAL_WAIT),
        show_default=True,
        metavar="SECONDS",
        help="End within this time after SIGTERM, with the handover and a final backup.  Keep it below the time after "
        "which your platform kills.",
    ),
    _option(
        "--quota",
        type=Size(),
        help="Refuse puts and new leases once keys and values reach this size, such as 2GiB or 500MB.  Like etcd's "
        "--quota-backend-bytes.  It replaces --memory-guard.  [default: none]",
    ),
    Setting(
        ["--memory-guard/--no-memory-guard"],
        envvar=environment("--memory-guard"),
        default=True,
        help="Refuse writes that add data before the store outgrows the memory of its servers, and refuse "
        "to load a snapshot that does not fit.  [default: on]",
    ),
    _option(
        "--rate-limit",
        type=click.IntRange(min=0),
        metavar="N",
        help="Accept at most N reads and writes a second from each client.  Watches, renewals and revocations of "
        "leases, probes and operators' requests do not count.  [default: no limit]",
    ),
    _option(
        "--compact-after",
        type=Seconds(min=0, usual=Usual(from_s=300, meant_unit="h")),
        metavar="SECONDS",
        help="Compact history of this age, such as 5min.  Like etcd's --auto-compaction-retention, but history also "
        "ends by --history-age and --history-size.  [default: never]",
    ),
    _option(
        "--history-age",
        type=Seconds(min=0, usual=Usual(from_s=60, meant_unit="h")),
        metavar="SECONDS",
        help="Keep changes this long for watches and reads at a revision, also over restarts, unless they are "
        f"compacted or exceed --history-size.  [default: {HISTORY_AGE_DEFAULT_S / 60:g}min]",
    ),
    _option(
        "--history-size",
        type=Size(),
        help="The most memory for past changes, which are also in each snapshot.  It allows one change for each 2 "
        f"KiB.  [default: {HISTORY_SIZE_DEFAULT >> 20}MiB, or 1/{MEMORY_PER_HISTORY} of the memory limit if that is "
        "less]",
    ),
    _option(
        "--snapshot-count",
        type=click.IntRange(min=0),
        metavar="N",
        help="Write a snapshot and shorten the log after N entries, or 64 MiB, once they have half the size of the "
        f"last snapshot.  [default: {RaftTiming().snapshot_entries}]",
    ),
    _option(
        "--backup-to",
        type=LOCATION,
        metavar="DIR|URL",
        help="Back up to this folder, which all servers share, to s3://BUCKET/PREFIX or to gs://BUCKET/PREFIX.  A "
        "bucket needs the extra s3, and takes its credentials from QUORATE_BUCKET_*, or else AWS_* or GOOGLE_*.",
    ),
    _option(
        "--ship-every",
        type=Seconds(min=0, usual=Usual(ms_step=50)),
        show_default="1s",
        metavar="SECONDS",
        help="Send the latest changes to --backup-to at this interval.  The loss of all disks costs about so much.",
    ),
    _option(
        "--backup-every",
        type=Seconds(min=0, usual=USUAL_BACKUP_INTERVAL),
        show_default="5min",
        metavar="SECONDS",
        help="Back up at this interval, if the store has changed.",
    ),
    _option(
        "--backup-keep",
        type=click.IntRange(min=1),
        metavar="N",
        help=f"Keep the N latest backups at --backup-to, whatever their age.  [default: {DEFAULTS.backup_keep}]",
    ),
    _option(
        "--backup-retain",
        type=Seconds(min=0, usual=_USUAL_RETENTION),
        metavar="SECONDS",
        help="Keep the changes of this time at --backup-to, and a backup of each day.  With 0, keep only what "
        "--backup-keep reaches.  [default: 7d, or 0 if --backup-keep is given]",
    ),
    KeySetting(
        ["--backup-key"],
        envvar=environment("--backup-key"),
        type=FILE,
        help="Encrypt all data at --backup-to with this key from `keys generate`, once every server has it.  Without "
        "a file, QUORATE_BACKUP_KEY_TEXT may hold the key itself.  It needs the extra s3.",
    ),
    KeySetting(
        ["--old-backup-key"],
        envvar=environment("--old-backup-key"),
        type=FILE,
        help="The key that --backup-key replaces, until every server has the new one.  Or QUORATE_OLD_BACKUP_KEY_TEXT.",
    ),
    _option(
        "--restore-plain", is_flag=True, help="Let founders with --backup-key restore files that are not encrypted."
    ),
    _option(
        "--auto-recover",
        is_flag=True,
        help="Restore the cluster from --backup-to when its majority is lost and --bootstrap-expect servers run.  The "
        "risk is a majority that still runs, but reaches neither the target nor these servers: it serves beside the "
        "restored cluster until it reaches one of them.",
    ),
    _option(
        "--event-handler",
        "event_handlers",
        type=Line(),
        multiple=True,
        metavar="[FILTER=]COMMAND",
        help="Run COMMAND on events, such as member-failed=/bin/alert or user:deploy='sh deploy.sh'; without FILTER, "
        "on all events.  Can be given several times (in the environment: one per line).",
    ),
    _option("--replay", is_flag=True, help="When joining, also receive the latest user events from before."),
    _option(
        "--app",
        type=NON_EMPTY,
        metavar="MODULE:CLASS",
        help="Run this state machine instead of the key-value store: a class with the methods of "
        "quorate.StateMachine.  It must be the same on every server.",
    ),
    _option(
        "--log-level",
        type=Choice(LEVELS),
        show_default=True,
        help="Log messages of this level and above.",
    ),
    _option("--log-format", type=Choice(FORMATS), show_default=True, help="json: one object per line."),
    _option("--fault-hooks", is_flag=True, hidden=True),
]

SERVER: Final = click.Command("start", params=_OPTIONS)
"""Parses a server's options, and runs nothing."""
config_option()(SERVER)


def read_settings(
    given: NodeConfig | str | os.PathLike[str] | None, *, warns: bool = True, checks: bool = True
) -> NodeConfig:
    """The settings of a program's own server: those given, or those of a file, with the environment's over them.

    checks: refuse settings with which no server can start.
    Raises ConfigError.
    """
    arguments = []
    if isinstance(given, str | os.PathLike) and not spelling.variable(environment("--config"), str):
        arguments = ["--config", os.fspath(given)]
    context = click.Context(SERVER)
    try:
        SERVER.parse_args(context, arguments)
        source = context.get_parameter_source
        options = {name: value for name, value in context.params.items() if source(name) != ParameterSource.DEFAULT}
        if "tags" in options:
            options["tags"] = joined(options["tags"])
    except (QuorateError, click.UsageError) as error:
        name_origin(error)
        raise ConfigError(error.format_message() if isinstance(error, click.UsageError) else str(error)) from None
    config = evolve(given if isinstance(given, NodeConfig) else DEFAULTS, **options)
    if checks:
        config.check()
        # A number in a NodeConfig has passed no option's type.
        if "backup_retain" not in options and 0 < (retain := config.backup_retain or 0) < _USUAL_RETENTION.from_s:
            doubts_of(context).append(
                f"NodeConfig(backup_retain={retain:g}) keeps changes for {retain:g} seconds. "
                f"Write {retain:g} * 86_400 if you mean days"
            )
    for line in environment_warnings(config, context) if warns else ():
        _log.warning("%s", line)
    return config


def config_of(tags: tuple[dict[str, str], ...], **options: Any) -> NodeConfig:
    """The settings that the parsed options of `SERVER` give.  Raises ConfigError."""
    if options.get("backup_keep") is not None and options.get("backup_retain") is None:
        options["backup_retain"] = 0.0
    config = NodeConfig(tags=joined(tags), **{name: value for name, value in options.items() if value is not None})
    config.check()
    return config


def closed_by_default(options: dict[str, Any]) -> dict[str, Any]:
    """The parsed options of `SERVER`, closed if they have a key and do not ask for an open server."""
    is_decided = options["closed"] is not None or options["insecure"] or options["insecure_http"]
    return options if is_decided or options["key_file"] is None else options | {"closed": True}


def environment_warnings(config: NodeConfig, context: click.Context | None = None) -> list[str]:
    """A line for each variable that looks like a setting and is none, and for each value in doubt.

    Raises ConfigError if the server would start a cluster of its own, and a misspelt variable may have the others.
    """
    from storage.disk.raft_db import FILE_NAME as RAFT_DB

    options = [option for parameter in SERVER.params for option in parameter.opts]
    unknown = unknown_variables([*options, *CLIENT_OPTIONS])
    is_alone = not (config.peers or config.bootstrap_expect or (config.data_dir / RAFT_DB).exists())
    for variable, near in unknown.items():
        if is_alone and near in (environment("--peer"), environment("--config")):
            raise ConfigError(
                f"{variable} is not a setting: did you mean {near}? Without a peer this server would start a new "
                "cluster; if it should, give --bootstrap-expect 1"
            )
    context = context or click.get_current_context(silent=True)
    return [
        *(f"{name} is not a setting{near and f': did you mean {near}?'}" for name, near in unknown.items()),
        *dict.fromkeys(doubts_of(context) if context else ()),
    ]
