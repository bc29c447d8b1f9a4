"""A node's configuration: frozen and checked once.

Callers build it from a TOML file, command-line options or arguments.

A field says all of its setting: the type, the range, when it can change, the default, and the
option if that has another name. The text below it is for the manual, where
``tools/setting_tables.py`` brings it; its first sentence is the help of the option.
"""

# ruff: noqa: I002  `SETTINGS` needs the annotations: as text, they would delay every program.

from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, Literal, Self

import msgspec
from msgspec.structs import FieldInfo

from dynamo_py.config.values import Bounds, Changeable, Setting, converted
from dynamo_py.errors import InvalidRequest
from dynamo_py.observability.log import Format, Level

KEY_BYTES_MAX = 64 * 1024
VALUE_BYTES_MAX = 16 * 1024 * 1024
LARGE_VALUE_BYTES = 256 * 1024
"""A client asks a node for room before it sends a value of this size or more."""
STRONG_VALUE_BYTES_MAX = 1024 * 1024
"""The largest value in a strong bucket."""
CBOR_DEPTH_MAX = 100
"""How deep a value in CBOR may be nested."""
BUCKET_BYTES_MAX = 256
NAME_CHARACTERS_MAX = 64
ZONE_CHARACTERS_MAX = 256
REPLICAS_MAX = 16
HINT_BYTES_MAX = 1024**3
"""How many bytes of hints a node keeps at most, unless its configuration says otherwise."""
SIBLINGS_MAX = 100
"""How many siblings a put may leave. Limits puts of clients alone: repair may leave more."""
SIBLINGS_BYTES_MAX = 20 * 1024 * 1024
"""How many bytes the siblings that a put leaves may have together. Under a third of a frame: what
three nodes accepted for a key while they were partitioned can be sent as one record."""
SIBLINGS_WARNING = 25
"""A put that leaves at least this many siblings is logged as a warning."""
WILDCARDS = ("", "0.0.0.0", "::", "[::]")
"""Hosts at which a node listens on all its addresses. None of them leads another machine to it."""
BUCKETS_MAX = 1000
"""How many buckets of a cluster can have properties."""
LAST_WRITE_WINS = "last_write_wins"
BUCKET_RESOLVERS = (LAST_WRITE_WINS, "union", "cart")
"""The resolvers that a bucket can name. Clients apply them (`dynamo_py.resolve`)."""
BUCKET_CODECS = ("json", "cbor")
"""The codecs that a bucket can name. Clients apply them (`dynamo_py.client.values.codecs`)."""


ADDRESS = Bounds(0, words="HOST:PORT")
COUNT = Bounds(1, words="{} or more")
LABEL = Bounds(0, ZONE_CHARACTERS_MAX, "at most {1} characters")
SECONDS = Bounds(0, words="{} or more seconds")

AT_ONCE = Changeable("now")
AT_START = Changeable("restart")
"""For all settings that do not say otherwise."""
SINCE_FOUNDING = Changeable("never", "the cluster was founded: it stays")
SINCE_JOINING = Changeable(
    "never", "the node became a member: to change it, let the node leave, and join again"
)


class CoordinatorConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How long a coordinator waits for replicas."""

    replica_budget_s: Annotated[float, SECONDS, AT_ONCE] = 0.5
    """After so many seconds without an answer the next node of the ring stands in for a replica.
    Longer where nodes are far apart."""
    hedge_s: Annotated[float, SECONDS, AT_ONCE] = 0.05
    """After so many seconds without an answer a read asks one more replica, as long as it is not
    known how long they take."""


class ServerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How much a node serves at once."""

    client_requests_max: Annotated[int, COUNT, AT_ONCE] = 4096
    """How many requests of clients may be in flight; one more is refused with `Overloaded`."""
    client_connections_max: Annotated[int, COUNT, AT_ONCE] = 4096
    """How many connections of clients it serves; one more is refused with `Overloaded`. More where
    more programs than that use the store: each takes a file descriptor (``ulimit -n``)."""


class HttpConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Who is served over HTTP."""

    writable: Annotated[bool, AT_ONCE] = False
    """Whether other machines may write over HTTP while there are no users: then anybody who reaches
    the port can. The node's own machine always may, and whoever comes through a proxy there."""
    read_only: Annotated[bool, AT_ONCE] = False
    """Whether nobody may write over HTTP, this machine and users included. For a node behind a
    proxy on its own machine, which makes all that it passes on look like requests of this
    machine."""
    open_health: Annotated[bool, AT_ONCE] = True
    """Whether ``/health…`` and ``/metrics`` need no credential where all else does."""
    names: Annotated[tuple[str, ...], AT_ONCE] = ()
    """Names, such as ``db1.example.com``, by which the node is asked over HTTP without TLS. Its IP
    addresses, the names of its machine and those that nobody can register, such as any without a
    dot, need not be named."""


class SecurityConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Who may connect."""

    directory: Annotated[str | None, "--security"] = None
    """A directory with certificates: ``ca.crt``, ``tls.crt`` and ``tls.key``, or what ``dyn-cli
    security init`` has made; all connections need TLS then. In a file, a relative path counts from
    that file. None: whoever reaches a port can read and write everything."""
    failed_logins_max: Annotated[int, COUNT, AT_ONCE] = 10
    """How many logins of one user may fail from one host within a minute, before further ones are
    refused at once; for all users together ten times as many. A credential that was accepted before
    is accepted all the same."""
    trust_s: Annotated[float, SECONDS, AT_ONCE] = 3600.0
    """How long a node that does not reach half of the members goes on with the users and rights
    that it knows. After that it refuses clients. Shorter where a withdrawn right must end
    everywhere, longer where reads and writes must go on."""
    node_names: Annotated[tuple[str, ...], AT_ONCE] = ()
    """Names of which a node's certificate must have one: URIs, hosts or IP addresses. None: those
    of the file ``node-names``, which ``dyn-cli security init`` has written into ``directory``.
    Without any, each certificate for a server and a client makes a node."""
    mode: Annotated[Literal["off", "optional", "required"] | None, AT_ONCE] = None
    """Whether connections must be encrypted. ``optional`` takes plain ones too, and asks nobody for
    a credential: to convert a running cluster. ``off`` says that everybody may read and write
    everything, and ends the warnings of that. None: ``required`` with a directory, else as ``off``,
    with warnings."""

    @property
    def mode_in_force(self) -> Literal["off", "optional", "required"]:
        """The mode, or what None stands for."""
        return self.mode or ("required" if self.directory else "off")


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one node.

    ``partitions`` and ``replicas`` are fixed when the cluster is founded: a node that joins takes
    the founder's.
    """

    name: Annotated[
        str, Bounds(1, NAME_CHARACTERS_MAX, "{} to {} printable characters"), SINCE_JOINING
    ]
    """The node's name in commands, results and logs, unique in its cluster. With `open_node`: the
    name of the directory."""
    data_dir: Annotated[str, "--data"]
    """The node's data directory, used by no other node, and made if it is missing. A new one has
    mode 0700, one that is there keeps its mode; the files in it are for the node's user. ``~`` is
    your home. In a file, a relative path counts from that file."""
    processes: Annotated[int, Bounds(1, 100)] = 1
    """How many nodes to run, to use more cores than one; the second is called NAME-2, has its data
    in DATA-2 and its ports 10 above those of the first, and so on. Typically one for each core that
    the store may use. Not for `open_node`."""
    listen: Annotated[str | None, ADDRESS] = "127.0.0.1:7700"
    """Where clients connect. With `open_node`: nowhere."""
    peer_listen: Annotated[str | None, ADDRESS] = "127.0.0.1:7701"
    """Where other nodes connect. With `open_node`: at a free port if there are seeds, else
    nowhere."""
    http_listen: Annotated[str | None, ADDRESS, "--http"] = None
    """Where HTTP is served, if anywhere: objects in Riak's form, ``/health``, ``/status`` and
    ``/metrics``."""
    advertise: Annotated[str | None, ADDRESS] = None
    """Where clients reach the node, if not at ``listen``: in a container, or behind NAT."""
    peer_advertise: Annotated[str | None, ADDRESS] = None
    """Where other nodes reach it, if not at ``peer_listen``."""
    http_advertise: Annotated[str | None, ADDRESS] = None
    """The address that ``cluster status`` shows for ``http_listen``, if it is another one."""
    seeds: Annotated[tuple[str, ...], ADDRESS, "--seed"] = ()
    """The ``peer_listen`` address of one node or more of the cluster to join; without any, the node
    founds a new one. Needed for the first start of all nodes but the founder; later the node knows
    the others' addresses."""
    expect: Annotated[int, Bounds(0, words="{}, or more than half of the nodes at the seeds")] = 0
    """With the same seeds on every node, its own address among them: found a cluster once this many
    of these nodes see each other, if there is none. Best all: more than there are seeds, if one
    name stands for several nodes. 0: the node only joins."""
    stage: Annotated[bool, SINCE_JOINING] = False
    """With seeds: do not join at once, but wait without data for ``dyn-cli cluster join`` or
    ``commit``. To add several nodes at once, or one in place of a dead one."""
    cluster: Annotated[
        str, Bounds(1, NAME_CHARACTERS_MAX, "{} to {} characters"), SINCE_FOUNDING
    ] = "dynamo"
    """The cluster's name, the same on all its nodes. A node of another one is refused: give each
    cluster its own."""
    zone: Annotated[str, LABEL, SINCE_JOINING] = ""
    """What may fail as a whole, such as a rack or a datacentre: the replicas of each key are
    spread evenly over the zones. Empty: a zone of its own."""
    machine: Annotated[str, LABEL, SINCE_JOINING] = ""
    """A name for the node's machine, the same for all nodes that run on it: replicas are placed on
    different machines, or evenly on too few. Empty: a machine of its own. ``processes`` sets it;
    say it where you start several nodes on a machine one by one."""
    weight: Annotated[int, Bounds(0, 1000), SINCE_JOINING] = 1
    """The node's share of the data, relative to the other nodes' weights: 2 for a machine twice as
    large, 0 for a node that holds none."""
    partitions: Annotated[int, Bounds(1, 4096, "a power of two from {} to {}"), SINCE_FOUNDING] = (
        256
    )
    """For a new cluster: how many parts the ring has (Q). About ten for each node that there will
    ever be."""
    replicas: Annotated[int, Bounds(1, REPLICAS_MAX), SINCE_FOUNDING] = 3
    """For a new cluster: how many nodes hold each key (N). 5 to bear the loss of two nodes at once;
    1 only for data that may be lost."""
    durability: Literal["commit", "interval", "none"] = "commit"
    """When a write is on disk: before it is acknowledged, within a second, or when the system
    writes it. ``interval`` where a second of writes may be lost if the power fails everywhere at
    once."""
    hint_bytes: Annotated[int, Bounds(1024**2, words="at least {}"), AT_ONCE] = HINT_BYTES_MAX
    """How many bytes of writes the node holds at most for nodes that are down. When it is full,
    other nodes have to take such writes. More where nodes are away for long under many writes."""
    exchange_interval_s: Annotated[float, Bounds(0.1, 86_400), AT_ONCE, "--exchange-interval"] = (
        10.0
    )
    """Seconds until two equal replicas are compared again. Longer for many idle nodes on one
    machine."""
    forget_after_s: Annotated[float, Bounds(0, 31_536_000), AT_ONCE, "--forget-after"] = 60.0
    """Keep the record of a deleted key, its tombstone, for at least this many seconds. Longer than
    any client retries one request: nodes prove that no older write is left on any of them, but
    cannot ask clients."""
    log_level: Annotated[Level, AT_ONCE] = "info"
    """The least level that is logged."""
    log_format: Annotated[Format, AT_ONCE] = "text"
    """How a line of the log looks: ``json`` for programs that collect logs. With `open_node` the
    program decides."""
    coordinator: CoordinatorConfig = CoordinatorConfig()
    server: ServerConfig = ServerConfig()
    http: HttpConfig = HttpConfig()
    security: SecurityConfig = SecurityConfig()
    given: Mapping[str, str] = {}
    """Where each setting that was passed was set: an option, an environment variable, a file's
    path; empty for a program. Set by `config_from_mapping`; no setting."""
    unknown: tuple[str, ...] = ()
    """Names inside of sections that are no settings. Set by `config_from_mapping`; no setting."""

    def checked(self) -> Self:
        """Return this configuration; raises `InvalidRequest` for the first wrong setting."""
        for name, is_valid, expected in self._checks():
            if not is_valid:
                raise InvalidRequest(f"{self.label(name)}: {expected}")
        for name in SETTINGS:
            if name not in ACCEPTED_BY_0_1 and (fault := self._fault_of(name)):
                raise InvalidRequest(f"{self.label(name)}: {fault}")
        return self

    def label(self, name: str) -> str:
        """The setting as its user knows it: by its name, its option or its variable."""
        return _label(name, self.given.get(name, ""))

    def warnings(self) -> list[str]:
        """A line for each wrong setting that is accepted only because release 0.1 accepted it."""
        return [f"{_with_hint(name)} is no setting, and has no effect" for name in self.unknown] + [
            f"{self.label(name)}: {words or fault}"
            for name, words in ACCEPTED_BY_0_1.items()
            if (fault := self._fault_of(name))
        ]

    def _fault_of(self, name: str) -> str:
        """What is expected in place of a value that is not in its range; else empty."""
        value, allowed = value_of(self, name), SETTINGS[name].range
        return "" if value is None or allowed is None else allowed.fault_of(value)

    def _checks(self) -> Iterator[tuple[str, bool, str]]:
        """What no range can say: a setting's name, whether it is right, and what is expected."""
        q = self.partitions
        yield "name", self.name.isprintable(), str(SETTINGS["name"].range)
        yield "partitions", q & (q - 1) == 0, f"{SETTINGS['partitions'].range}, not {q}"
        yield "data_dir", bool(self.data_dir), "name a directory"
        for name in ("advertise", "peer_advertise", "http_advertise"):
            address = getattr(self, name)
            leads = address is None or _leads_to_one_node(address)
            yield name, leads, f"an address that others can connect to, HOST:PORT, not {address}"
        has_keys = bool(self.security.directory) or self.security.mode_in_force == "off"
        yield "security.directory", self.security.directory != "", "name a directory"
        yield "security.mode", has_keys, "needs a directory with certificates (security.directory)"
        has_port, count = not self.seeds or self.peer_listen is not None, len(self.seeds)
        yield "peer_listen", has_port, "a node with seeds needs an address for its peers"
        # A name may stand for several nodes.
        is_few = self.expect <= count or any(map(has_host_name, self.seeds))
        yield (
            "expect",
            not self.expect or (count > 0 and is_few and count < 2 * self.expect),
            f"more than half of the {count} seeds, and at most all, not {self.expect}"
            if count
            else "it counts the seeds: name them, this node among them",
        )
        yield "stage", bool(self.seeds) or not self.stage, "only a node with seeds can be staged"


def _leads_to_one_node(address: str) -> bool:
    host, _, port = address.rpartition(":")
    return host not in WILDCARDS and port.isascii() and port.isdigit() and 0 < int(port) < 65536


def has_host_name(address: str) -> bool:
    """Whether the host is a name, and no IP address."""
    host = address.rpartition(":")[0]
    return not (host.startswith("[") or host.replace(".", "").isdigit())


# --- settings by their names ----------------------------------------------------------------------

_FIELDS = msgspec.structs.fields(NodeConfig)
SECTIONS = {each.name: each.type for each in _FIELDS if isinstance(each.default, msgspec.Struct)}
ACCEPTED_BY_0_1 = {
    "coordinator.replica_budget_s": "",
    "coordinator.hedge_s": "",
    "server.client_requests_max": "with less than 1 this node refuses all requests",
    "zone": f"longer than {ZONE_CHARACTERS_MAX} characters",
}
"""Settings that may be out of their ranges, with what is said then, if not what is expected."""
VARIABLE_PREFIX = "DYN_NODE_"
"""Environment variables of settings begin with it: ``DYN_NODE_COORDINATOR_HEDGE_S``."""


def _settings() -> Iterator[tuple[str, Setting]]:
    for field in _FIELDS:
        if field.name in SECTIONS:
            for inner in msgspec.structs.fields(SECTIONS[field.name]):
                yield f"{field.name}.{inner.name}", _setting(inner, "")
        elif field.name not in ("given", "unknown"):
            yield field.name, _setting(field, f"--{field.name.replace('_', '-')}")


def _setting(field: FieldInfo, option: str) -> Setting:
    said = {type(each): each for each in getattr(field.type, "__metadata__", ())}
    change = said.get(Changeable, AT_START)
    return Setting(field.type, field.default, said.get(Bounds), change, said.get(str, option))


SETTINGS = dict(_settings())
"""What is known of each setting, by its name: ``weight``, ``coordinator.hedge_s``."""


def variable_of(setting: str) -> str:
    """The environment variable for a setting."""
    return VARIABLE_PREFIX + setting.replace(".", "_").upper()


def value_of(config: NodeConfig, name: str) -> Any:
    """The value of the setting ``name``."""
    section, _, inner = name.rpartition(".")
    return getattr(getattr(config, section) if section else config, inner)


def with_values(config: NodeConfig, values: Mapping[str, Any]) -> NodeConfig:
    """``config`` with other values of some settings, by name. They are not checked."""
    top = {name: value for name, value in values.items() if "." not in name}
    for section in SECTIONS:
        begin = f"{section}."
        inner = {n.removeprefix(begin): v for n, v in values.items() if n.startswith(begin)}
        top[section] = msgspec.structs.replace(getattr(config, section), **inner)
    return msgspec.structs.replace(config, **top)


def config_from_mapping(
    fields: Mapping[str, Any], origin: Callable[[str], str] = lambda name: ""
) -> NodeConfig:
    """A checked `NodeConfig` from plain data, such as that of a TOML file.

    A section is a mapping; ``coordinator.hedge_s`` as a name wins over it. ``origin`` says where a
    setting was set, see `NodeConfig.given`. Raises `InvalidRequest` for a wrong setting, and for
    an unknown one that is in no section, or in those on HTTP and security.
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
    needed = NodeConfig(name="", data_dir="", given=given, unknown=tuple(unknown))
    return with_values(needed, values).checked()


def _flattened(fields: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Settings by their full names, and the unknown names of sections."""
    flat: dict[str, Any] = {}
    for section in [each for each in SECTIONS if each in fields]:
        inner = fields[section]
        if isinstance(inner, msgspec.Struct):
            inner = msgspec.structs.asdict(inner)
        if not isinstance(inner, Mapping):
            raise InvalidRequest(f"{section}: a section, begun by [{section}], not {inner!r}")
        flat |= {f"{section}.{name}": value for name, value in inner.items()}
    # Release 0.1 ignored these: files that have them go on starting their nodes. It had no sections
    # on HTTP and security: a directory that is misspelt there must not make an open node.
    unknown = sorted(flat.keys() - SETTINGS.keys())
    rest = {name: value for name, value in fields.items() if name not in SECTIONS}
    misspelt = {name for name in unknown if name.startswith(("http.", "security."))}
    if refused := sorted(misspelt | (rest.keys() - SETTINGS.keys())):
        raise InvalidRequest(f"unknown setting: {', '.join(map(_with_hint, refused))}")
    return {name: flat[name] for name in flat if name in SETTINGS} | rest, unknown


def nearest_setting(unknown: str) -> str | None:
    """The setting whose name is the most like ``unknown``; None if none is."""
    from difflib import get_close_matches

    names = {name.rpartition(".")[2]: name for name in SETTINGS}
    names |= {name.replace(".", "_"): name for name in SETTINGS}
    word = unknown.lower().replace("-", "_").rpartition(".")[2]
    begun = [short for short in names if word and short.startswith(word)]
    near = begun or get_close_matches(word, names, n=1)
    return names[near[0]] if near else None


def _with_hint(unknown: str) -> str:
    near = nearest_setting(unknown)
    if near is None:
        return unknown
    place = ", above the sections" if "." in unknown and "." not in near else ""
    return f"{unknown} (did you mean {near}{place}?)"


def _label(name: str, origin: str) -> str:
    if not origin:
        return name
    if "/" in origin:
        return f"{name} in {origin}"
    return origin if is_named_alike(name, origin) else f"{origin} ({name})"


def is_named_alike(setting: str, option: str) -> bool:
    """Whether an option, or an environment variable, has the name of its setting."""
    return option.lower().replace("-", "_").endswith(f"_{setting.replace('.', '_')}")
