"""The immutable configuration of a node, which is validated once, and the store's fixed limits.

Callers build the configuration from a TOML file, command-line options or keyword arguments.

Each field declares one setting completely: its type, its range, when it can be changed, its
default, and its command-line option if that has a different name. ``tools/setting_tables.py``
copies the field's docstring into the manual. The first sentence of the docstring is also the
``--help`` text of the option.
"""

# ruff: noqa: I002  `SETTINGS` needs the annotations: as text, they would delay every program.

from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, Literal, Self

import msgspec
from msgspec.structs import FieldInfo

from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.observability.log import Format, Level
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.runtime.setting_values import Bounds, Changeable, Setting, converted

BACKGROUND_BUDGET_MS = 10.0
KEY_BYTES_MAX = 64 * 1024
VALUE_BYTES_MAX = 16 * 1024 * 1024
FORGET_AFTER_S = 60.0
"""The default of ``forget_after_s``, which clients assume."""
LARGE_VALUE_BYTES = 256 * 1024
"""Size from which a value counts as large. Before a client sends a large value, it asks the node to
reserve memory for it."""
STRONG_VALUE_BYTES_MAX = 1024 * 1024
"""Maximum size of a value in a strong (linearizable) bucket."""
CBOR_DEPTH_MAX = 100
"""Maximum nesting depth of a CBOR value."""
BUCKET_BYTES_MAX = 256
NAME_CHARACTERS_MAX = 64
PROCESSES_MAX = 100
"""Maximum number of nodes that one command runs."""
ZONE_CHARACTERS_MAX = 256
PARTITIONS_MAX = 16_384
"""Maximum number of partitions in a cluster."""
REPLICAS_MAX = 16
HINT_BYTES_MAX = 1024**3
"""Default limit on the total size of a node's hints (writes held for nodes that are down)."""
SIBLINGS_MAX = 100
"""Maximum number of siblings (concurrent values) that a key may have after a put. The limit applies
only to puts from clients, so repair between replicas may produce more."""
SIBLINGS_BYTES_MAX = 20 * 1024 * 1024
"""Maximum total size of a key's siblings after a put. It is less than a third of the largest
network frame, so that the siblings that three nodes accepted separately during a network partition
can still be sent as one record."""
SIBLINGS_WARNING = 25
"""A warning is logged if a key has at least this many siblings after a put."""
WILDCARDS = ("", "0.0.0.0", "::", "[::]")
"""Wildcard hosts, which make a node listen on all its addresses. Other machines cannot use them to
connect to the node."""
BUCKETS_MAX = 1000
"""Maximum number of buckets with properties in one cluster."""
LAST_WRITE_WINS = "last_write_wins"
BY_FIELD = "fields"
BUCKET_RESOLVERS = (LAST_WRITE_WINS, "union", "cart", BY_FIELD)
"""Valid values of the bucket property ``resolver``, which selects how siblings are merged. Clients
do the merging (see `dynamo_py.resolve`)."""
BUCKET_CODECS = ("json", "cbor")
"""Valid values of the bucket property ``codec``, which selects how values are encoded. Clients do
the encoding (see `dynamo_py.client.values.codecs`)."""


ADDRESS = Bounds(0, words="HOST:PORT")
COUNT = Bounds(1, words="{} or more")
LABEL = Bounds(0, ZONE_CHARACTERS_MAX, "at most {1} characters")
SECONDS = Bounds(0, words="{} or more seconds")

AT_RUNTIME = Changeable("now")
AT_START = Changeable("restart")
"""The default: a change to the setting takes effect when the node restarts."""
SINCE_FOUNDING = Changeable("never", "the cluster was founded: it stays")
SINCE_JOINING = Changeable(
    "never", "the node became a member: to change it, let the node leave, and join again"
)


class CoordinatorConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Timeouts for the coordinator of a request while it waits for replicas."""

    replica_budget_s: Annotated[float, SECONDS, AT_RUNTIME] = 0.5
    """Seconds to wait for a replica's reply before the request goes to a fallback, the next node on
    the ring. A replica that is still answering earlier requests gets more time. Increase it if the
    nodes are far apart."""
    hedge_s: Annotated[float, SECONDS, AT_RUNTIME] = 0.05
    """Seconds that a read waits for a reply before it also asks one more replica (a hedged read).
    Once the node has measured the replicas' latency, it uses the measurement instead."""


class ServerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on the number of concurrent client requests and connections."""

    client_requests_max: Annotated[int, COUNT, AT_RUNTIME] = 4096
    """Maximum number of client requests in flight. Further requests are rejected with
    `Overloaded`."""
    client_connections_max: Annotated[int, COUNT, AT_RUNTIME] = 4096
    """Maximum number of client connections; further connections are rejected with `Overloaded`.
    Increase it if more programs use the store, and allow one file descriptor per connection
    (``ulimit -n``)."""


class HttpConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Access rules for the HTTP interface."""

    writable: Annotated[bool, AT_RUNTIME] = False
    """Allow other machines to write over HTTP while the cluster has no users, so that anyone who
    can reach the port can write. The node's own machine does not need this setting, and neither
    does a client of a proxy on that machine."""
    read_only: Annotated[bool, AT_RUNTIME] = False
    """Reject all writes over HTTP, even from the node's own machine and from authenticated users.
    Set it if a proxy runs on the node's machine, because proxied requests look like local requests.
    """
    open_health: Annotated[bool, AT_RUNTIME] = True
    """Serve ``/health…`` and ``/metrics`` without a credential, even if all other routes require
    one."""
    names: Annotated[tuple[str, ...], AT_RUNTIME] = ()
    """Additional host names, such as ``db1.example.com``, under which the node accepts HTTP
    requests without TLS. You need not list its IP addresses, its machine's names, or names that
    cannot be registered, such as names without a dot."""


class SecurityConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for TLS and authentication."""

    directory: Annotated[str | None, "--security"] = None
    """Directory with the node's TLS certificates; if it is set, all connections require TLS by
    default. Without it, anyone who can reach a port can read and write all data."""
    failed_logins_max: Annotated[int, COUNT, AT_RUNTIME] = 10
    """Maximum number of failed logins per minute for one user from one host, after which further
    logins are rejected immediately. The limit for all users together is ten times as high."""
    trust_s: Annotated[float, SECONDS, AT_RUNTIME] = 3600.0
    """Seconds for which a node that is cut off still trusts the users and permissions that it
    knows, before it rejects clients. A node is cut off if it reaches neither half of all members
    nor half of its own region, so the limit does not apply to a whole region that is isolated.
    Decrease it if a revoked permission must end sooner on such a node, and increase it if reads and
    writes must continue."""
    node_names: Annotated[tuple[str, ...], AT_RUNTIME] = ()
    """Names (URIs, host names or IP addresses) that identify a certificate as a node's certificate.
    A node's certificate must contain at least one of them."""
    mode: Annotated[Literal["off", "optional", "required"] | None, AT_RUNTIME] = None
    """Whether connections must use TLS. The default is ``required`` if ``security.directory`` is
    set; otherwise the node behaves as with ``off``, but logs warnings."""

    @property
    def mode_in_force(self) -> Literal["off", "optional", "required"]:
        """The effective mode: ``mode`` if it is set, otherwise the default for ``directory``."""
        return self.mode or ("required" if self.directory else "off")


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one node.

    ``partitions`` and ``replicas`` apply only to the node that founds the cluster. The number of
    partitions is then fixed, and ``dyn-cli cluster replicas`` changes the number of replicas.
    """

    name: Annotated[
        str, Bounds(1, NAME_CHARACTERS_MAX, "{} to {} printable characters"), SINCE_JOINING
    ]
    """Name of the node in commands, results and logs, which must be unique in the cluster. With
    `open_node`, it defaults to the name of the data directory."""
    data_dir: Annotated[str, "--data"]
    """Data directory of the node, which is created if it does not exist. Each node needs its own
    directory."""
    processes: Annotated[int, Bounds(1, PROCESSES_MAX)] = 1
    """Number of nodes to run in order to use several cores: the second is named NAME-2, stores its
    data in DATA-2 and adds 10 to each port, and so on. Run at most one node for each core that
    the store may use."""
    listen: Annotated[str | None, ADDRESS] = "127.0.0.1:7700"
    """Address on which the node listens for clients. With `open_node`, the default is not to
    listen."""
    peer_listen: Annotated[str | None, ADDRESS] = "127.0.0.1:7701"
    """Address on which the node listens for other nodes. With `open_node`, the default is a free
    port if there are seeds, and otherwise not to listen."""
    http_listen: Annotated[str | None, ADDRESS, "--http"] = None
    """Address on which the node serves HTTP: a Riak-style object API, ``/health``, ``/status`` and
    ``/metrics``. Without it, HTTP is disabled."""
    advertise: Annotated[str | None, ADDRESS] = None
    """Address that clients use to reach the node, if it differs from ``listen``. Set it in a
    container or behind NAT."""
    peer_advertise: Annotated[str | None, ADDRESS] = None
    """Address that other nodes use to reach this node, if it differs from ``peer_listen``."""
    http_advertise: Annotated[str | None, ADDRESS] = None
    """HTTP address that ``cluster status`` shows for the node, if it differs from
    ``http_listen``."""
    seeds: Annotated[tuple[str, ...], ADDRESS, "--seed"] = ()
    """The ``peer_listen`` address of one or more nodes of the cluster to join; without seeds, the
    node founds a new cluster. Seeds are required only on the first start, because the node then
    remembers the addresses of the other nodes."""
    expect: Annotated[int, Bounds(0, words="{}, or more than half of the nodes at the seeds")] = 0
    """Create a new cluster, if none exists, as soon as this many of the seed nodes see each other;
    every node must have the same seeds, including its own address. With 0, the node only joins an
    existing cluster."""
    stage: Annotated[bool, SINCE_JOINING] = False
    """Contact the seeds but do not join yet: wait, without holding data, for ``dyn-cli cluster
    join`` or ``dyn-cli cluster commit``. Use it to add several nodes in one step, or to replace a
    dead node."""
    cluster: Annotated[
        str, Bounds(1, NAME_CHARACTERS_MAX, "{} to {} characters"), SINCE_FOUNDING
    ] = "dynamo"
    """Name of the cluster, which must be the same on all its nodes. Give each cluster its own name,
    so that it rejects nodes that belong to another cluster."""
    zone: Annotated[str, LABEL, SINCE_JOINING] = ""
    """Failure domain of the node, such as a rack; within a region, the replicas of each key are
    spread evenly over the zones. If it is empty, the node's machine counts as a zone of its own."""
    region: Annotated[
        str, Bounds(0, NAME_CHARACTERS_MAX, "at most {1} characters"), SINCE_JOINING
    ] = ""
    """Name of the node's region, such as a datacentre, which has its own replicas of every key. If
    it is empty, the node joins the cluster's only region, and a founder calls it ``main``."""
    machine: Annotated[str, LABEL, SINCE_JOINING] = ""
    """Name of the node's machine, so that the replicas of a key are placed on different machines.
    Set the same name on all nodes that you start separately on one machine."""
    weight: Annotated[int, Bounds(0, 1000), SINCE_JOINING] = 1
    """The node's share of the data, relative to the weights of the other nodes. Use 2 for a machine
    that is twice as large, and 0 for a node that should hold no data."""
    partitions: Annotated[
        int, Bounds(1, PARTITIONS_MAX, "a power of two from {} to {}"), SINCE_FOUNDING
    ] = 256
    """Number of partitions of the ring (Q) in a new cluster. Choose at least ten per node for the
    largest size that the cluster will ever reach."""
    replicas: Annotated[int, Bounds(1, REPLICAS_MAX), SINCE_FOUNDING] = 3
    """Number of nodes that store each key (N) in a new cluster. Use 5 to tolerate the loss of two
    nodes at the same time, and 1 only for data that you can afford to lose. To change N later,
    run ``dyn-cli cluster replicas``."""
    durability: Literal["commit", "interval", "none"] = "commit"
    """When a write reaches the disk: before it is acknowledged (``commit``), within a second
    (``interval``), or when the operating system flushes it (``none``). Use ``interval`` if you can
    afford to lose a second of writes when all nodes lose power together."""
    engine: Literal["sqlite", "rocksdb"] = "sqlite"
    """The storage engine: ``sqlite`` or ``rocksdb``. Use ``rocksdb`` for a server node with
    millions of small values that change often. It needs the package ``rocksdict``. A data directory
    keeps the engine with which it was created."""
    hint_bytes: Annotated[int, Bounds(1024**2, words="at least {}"), AT_RUNTIME] = HINT_BYTES_MAX
    """Maximum total size in bytes of the hints that this node stores, which are writes held for
    nodes that are down. Increase it if nodes stay down for a long time under a heavy write load."""
    exchange_interval_s: Annotated[
        float, Bounds(0.1, 86_400), AT_RUNTIME, "--exchange-interval"
    ] = 10.0
    """Seconds before anti-entropy compares two replicas again after it has found them equal.
    Increase it if many idle nodes share one machine."""
    background_budget_ms: Annotated[float, Bounds(0, 60_000), AT_RUNTIME] = BACKGROUND_BUDGET_MS
    """Milliseconds that background work, such as transfers, repairs and backups, may add to the p99
    latency of client requests. Increase it to finish such work sooner on a busy node. With 0, the
    work runs at its minimum rate while the node has clients."""
    forget_after_s: Annotated[float, Bounds(0, 31_536_000), AT_RUNTIME, "--forget-after"] = (
        FORGET_AFTER_S
    )
    """Minimum number of seconds to keep a tombstone, the record of a deleted key. It must be longer
    than the time for which any client retries one request."""
    change_log_s: Annotated[float, Bounds(1, 31_536_000), AT_RUNTIME, "--change-log-age"] = (
        604_800.0
    )
    """Number of seconds for which the change log keeps an entry. It must exceed the longest pause
    of any reader of a change feed, and the time between two incremental backups."""
    change_log_bytes: Annotated[int, Bounds(1024**2, words="at least {}"), AT_RUNTIME] = (
        128 * 1024**2
    )
    """Maximum size in bytes of this node's change log, beyond which its oldest entries are deleted
    early. An entry takes at most the length of its key plus 10 bytes."""
    backup_age_s_max: Annotated[float, Bounds(0, 31_536_000), AT_RUNTIME, "--backup-age"] = (
        172_800.0
    )
    """Number of seconds after the last complete backup at which `dyn-cli doctor` and the alerts
    report that a backup is overdue. Use 0 if the data needs no backups."""
    log_level: Annotated[Level, AT_RUNTIME] = "info"
    """Lowest severity of the messages that are logged."""
    log_format: Annotated[Format, AT_RUNTIME] = "text"
    """Format of log lines; use ``json`` for log collectors. With `open_node`, your program chooses
    the format."""
    coordinator: CoordinatorConfig = CoordinatorConfig()
    server: ServerConfig = ServerConfig()
    http: HttpConfig = HttpConfig()
    security: SecurityConfig = SecurityConfig()
    given: Mapping[str, str] = {}
    """The origin of each setting that was set explicitly: an option, an environment variable or the
    path of a file, or an empty string if a program passed it. This field is not a setting;
    `config_from_mapping` fills it in."""
    unknown: tuple[str, ...] = ()
    """Unrecognized names that were found inside sections such as ``[coordinator]``. This field is
    not a setting; `config_from_mapping` fills it in."""

    def checked(self) -> Self:
        """Validate this configuration and return it.

        Raises `InvalidRequest` for the first invalid setting.
        """
        for name, is_valid, expected in self._checks():
            if not is_valid:
                raise InvalidRequest(f"{self.label(name)}: {expected}")
        for name in SETTINGS:
            # Then check each range. A few settings only cause a warning (see `warnings`).
            if name not in ACCEPTED_BY_0_1 and (fault := self._fault_of(name)):
                raise InvalidRequest(f"{self.label(name)}: {fault}")
        return self

    def label(self, name: str) -> str:
        """Return a label for the setting in messages, which shows how the user set it: the option,
        the environment variable, or the setting's name and its file."""
        return _label(name, self.given.get(name, ""))

    def warnings(self) -> list[str]:
        """Return a warning for each invalid setting that is tolerated for compatibility with
        release 0.1."""
        warnings = [
            f"{_with_suggestion(name)} is no setting, and has no effect" for name in self.unknown
        ]
        for name, text in ACCEPTED_BY_0_1.items():
            if fault := self._fault_of(name):
                warnings.append(f"{self.label(name)}: {text or fault}")
        return warnings

    def _fault_of(self, name: str) -> str:
        """Describe the setting's valid range if its value is outside it; otherwise return ""."""
        value = value_of(self, name)
        allowed = SETTINGS[name].range
        return "" if value is None or allowed is None else allowed.fault_of(value)

    def _checks(self) -> Iterator[tuple[str, bool, str]]:
        """Yield the checks that a range cannot express, as (setting, is valid, error message)."""
        yield "name", self.name.isprintable(), str(SETTINGS["name"].range)
        is_plain = all(each.isalnum() or each in "-_." for each in self.region)
        yield "region", is_plain, f"letters, digits, '-', '_' and '.', not {self.region!r}"
        # Subtracting 1 clears the lowest set bit, and a power of two has no other.
        is_power_of_two = self.partitions & (self.partitions - 1) == 0
        expected = f"{SETTINGS['partitions'].range}, not {excerpt(self.partitions)}"
        yield "partitions", is_power_of_two, expected
        yield "data_dir", bool(self.data_dir), "name a directory"
        for name in ("advertise", "peer_advertise", "http_advertise"):
            address = getattr(self, name)
            is_connectable = address is None or _is_connectable(address)
            yield (
                name,
                is_connectable,
                f"an address that others can connect to, HOST:PORT, not {address}",
            )
        has_certificates = bool(self.security.directory) or self.security.mode_in_force == "off"
        yield "security.directory", self.security.directory != "", "name a directory"
        yield (
            "security.mode",
            has_certificates,
            "needs a directory with certificates (security.directory)",
        )
        yield from self._seed_checks()

    def _seed_checks(self) -> Iterator[tuple[str, bool, str]]:
        """Yield the checks of the settings that depend on ``seeds``, like `_checks`."""
        has_port = not self.seeds or self.peer_listen is not None
        yield "peer_listen", has_port, "a node with seeds needs an address for its peers"
        count = len(self.seeds)
        # ``expect`` is the number of seeds that must meet to create a cluster, or 0 to only join.
        # It must be a majority, so that two groups of seeds cannot each create a cluster.
        if self.expect:
            yield "expect", count > 0, "it counts the seeds: name them, this node among them"
            # One host name may resolve to several nodes, so `expect` may exceed the seeds' number.
            is_attainable = self.expect <= count or any(map(has_host_name, self.seeds))
            is_majority = 2 * self.expect > count
            expected = f"more than half of the {count} seeds, and at most all, not {self.expect}"
            yield "expect", is_attainable and is_majority, expected
        yield "stage", bool(self.seeds) or not self.stage, "only a node with seeds can be staged"


def _is_connectable(address: str) -> bool:
    host, _, port = address.rpartition(":")
    return host not in WILDCARDS and port.isascii() and port.isdigit() and 0 < int(port) < 65536


def has_host_name(address: str) -> bool:
    """Return whether the host in ``address`` is a name rather than an IP address."""
    host = address.rpartition(":")[0]
    return not (host.startswith("[") or host.replace(".", "").isdigit())


# --- access to settings by name -------------------------------------------------------------------

_FIELDS = msgspec.structs.fields(NodeConfig)
SECTIONS = {each.name: each.type for each in _FIELDS if isinstance(each.default, msgspec.Struct)}
ACCEPTED_BY_0_1 = {
    "coordinator.replica_budget_s": "",
    "coordinator.hedge_s": "",
    "server.client_requests_max": "with less than 1 this node refuses all requests",
    "zone": f"longer than {ZONE_CHARACTERS_MAX} characters",
}
"""Settings for which an out-of-range value causes a warning instead of an error, because release
0.1 accepted it. Each maps to the warning's text, or to "" if the warning should state the valid
range."""
VARIABLE_PREFIX = "DYN_NODE_"
"""Prefix of the environment variables for settings, as in ``DYN_NODE_COORDINATOR_HEDGE_S``."""


def _settings() -> Iterator[tuple[str, Setting]]:
    for field in _FIELDS:
        if field.name in SECTIONS:
            for inner in msgspec.structs.fields(SECTIONS[field.name]):
                yield f"{field.name}.{inner.name}", _setting(inner, "")
        elif field.name not in ("given", "unknown"):
            yield field.name, _setting(field, f"--{field.name.replace('_', '-')}")


def _setting(field: FieldInfo, option: str) -> Setting:
    """Read a field's declaration. ``option`` applies unless the annotation names another option."""
    annotations = {type(each): each for each in getattr(field.type, "__metadata__", ())}
    change = annotations.get(Changeable, AT_START)
    return Setting(
        field.type, field.default, annotations.get(Bounds), change, annotations.get(str, option)
    )


SETTINGS = dict(_settings())
"""The declaration of each setting by full name, such as ``weight`` or ``coordinator.hedge_s``."""


def variable_of(setting: str) -> str:
    """Return the name of the environment variable for a setting."""
    return VARIABLE_PREFIX + setting.replace(".", "_").upper()


def value_of(config: NodeConfig, name: str) -> Any:
    """Return the value of the setting with the full name ``name``."""
    section, _, inner = name.rpartition(".")
    return getattr(getattr(config, section) if section else config, inner)


def with_values(config: NodeConfig, values: Mapping[str, Any]) -> NodeConfig:
    """Return a copy of ``config`` with the settings in ``values`` replaced, without validation."""
    top = {name: value for name, value in values.items() if "." not in name}
    for section in SECTIONS:
        prefix = f"{section}."
        inner = {
            name.removeprefix(prefix): value
            for name, value in values.items()
            if name.startswith(prefix)
        }
        top[section] = msgspec.structs.replace(getattr(config, section), **inner)
    return msgspec.structs.replace(config, **top)


def config_from_mapping(
    fields: Mapping[str, Any], origin: Callable[[str], str] = lambda name: ""
) -> NodeConfig:
    """Build and validate a `NodeConfig` from plain data, such as a parsed TOML file.

    A section such as ``coordinator`` is a nested mapping. A top-level key with a dotted name, such
    as ``coordinator.hedge_s``, overrides the entry in the section. ``origin`` maps the name of a
    setting to the place where the user set it (see `NodeConfig.given`).

    Raises `InvalidRequest` if a setting is invalid, or if an unknown name appears at the top level
    or in the ``http`` or ``security`` section.
    """
    flat, unknown = _flattened(fields)
    values = {}
    for name, value in flat.items():
        try:
            values[name] = converted(value, SETTINGS[name].type)
        except InvalidRequest as error:
            label = _label(name, origin(name))
            raise InvalidRequest(f"{label}: {error.message}") from None
    for name, setting in SETTINGS.items():
        if setting.default is msgspec.NODEFAULT and name not in values:
            raise InvalidRequest(f"{name} is missing")
    given = {name: origin(name) for name in values}
    # The two empty values are placeholders. These settings are required, so ``values`` has them.
    defaults = NodeConfig(name="", data_dir="", given=given, unknown=tuple(unknown))
    return with_values(defaults, values).checked()


def _flattened(fields: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the settings keyed by full name, and the unknown names found inside sections."""
    flat: dict[str, Any] = {}
    for section in [each for each in SECTIONS if each in fields]:
        inner = fields[section]
        if isinstance(inner, msgspec.Struct):
            inner = msgspec.structs.asdict(inner)
        if not isinstance(inner, Mapping):
            raise InvalidRequest(f"{section}: a section, begun by [{section}], not {inner!r}")
        flat |= {f"{section}.{name}": value for name, value in inner.items()}
    # Release 0.1 ignored unknown names inside sections, so files that contain them must still work.
    # That release had no `http` or `security` section. Unknown names are errors there, because a
    # misspelt `security.directory` must not start an unprotected node.
    unknown = sorted(flat.keys() - SETTINGS.keys())
    top_level = {name: value for name, value in fields.items() if name not in SECTIONS}
    misspelt = {name for name in unknown if name.startswith(("http.", "security."))}
    refused = sorted(misspelt | (top_level.keys() - SETTINGS.keys()))
    if refused:
        raise InvalidRequest(f"unknown setting: {', '.join(map(_with_suggestion, refused))}")
    known = {name: value for name, value in flat.items() if name in SETTINGS}
    return known | top_level, unknown


def nearest_setting(unknown: str) -> str | None:
    """Return the setting whose name is most similar to ``unknown``, or None if none is close."""
    from difflib import get_close_matches

    # A setting can be matched by its name without the section, or with "_" in place of the dot.
    names = {name.rpartition(".")[2]: name for name in SETTINGS}
    names |= {name.replace(".", "_"): name for name in SETTINGS}
    word = unknown.lower().replace("-", "_").rpartition(".")[2]
    prefix_matches = [short for short in names if word and short.startswith(word)]
    near = prefix_matches or get_close_matches(word, names, n=1)
    return names[near[0]] if near else None


def _with_suggestion(unknown: str) -> str:
    near = nearest_setting(unknown)
    if near is None:
        return unknown
    # If a top-level setting was written inside a section, say where it belongs.
    place = ", above the sections" if "." in unknown and "." not in near else ""
    return f"{unknown} (did you mean {near}{place}?)"


def _label(name: str, origin: str) -> str:
    """Return the label of the setting ``name``, whose ``origin`` is as in `NodeConfig.given`."""
    if not origin:
        return name
    if "/" in origin:  # The path of a file.
        return f"{name} in {origin}"
    return origin if is_named_alike(name, origin) else f"{origin} ({name})"


def is_named_alike(setting: str, option: str) -> bool:
    """Return whether an option or environment variable is named after its setting."""
    return option.lower().replace("-", "_").endswith(f"_{setting.replace('.', '_')}")
