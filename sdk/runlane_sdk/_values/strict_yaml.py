"""YAML as Runlane reads it. Importing this module needs PyYAML."""

import re
from typing import Final

import yaml

MAX_YAML_NODES: Final = 10_000
"""Keys, values and collections per document. Loading this many takes about 50 ms."""
MAX_NUMBER_CHARS: Final = 100


class _StrictLoader(yaml.CSafeLoader):
    """A YAML loader that reads `on`, `no` and dates as strings and rejects duplicate keys."""


def _construct_mapping(loader: _StrictLoader, node: yaml.MappingNode) -> dict[object, object]:
    pairs = [
        (loader.construct_object(key), loader.construct_object(value, deep=True)) for key, value in node.value
    ]
    result = dict(pairs)
    if len(result) != len(pairs):
        raise yaml.constructor.ConstructorError(
            None, None, "a key appears twice in the same object; remove one of them", node.start_mark
        )
    return result


def _construct_number(loader: _StrictLoader, node: yaml.ScalarNode) -> object:
    if len(node.value) > MAX_NUMBER_CHARS:  # Base-60 numbers, such as 1:2:3, take quadratic time.
        problem = f"a number has more than {MAX_NUMBER_CHARS} characters; quote it if it is text"
        raise yaml.constructor.ConstructorError(None, None, problem, node.start_mark)
    return yaml.CSafeLoader.yaml_constructors[node.tag](loader, node)


_DISABLED_TAGS = {"tag:yaml.org,2002:bool", "tag:yaml.org,2002:timestamp"}
_StrictLoader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in rules if tag not in _DISABLED_TAGS]
    for first, rules in yaml.CSafeLoader.yaml_implicit_resolvers.items()
}
_StrictLoader.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile(r"(?:true|false)\Z"), list("tf"))
_StrictLoader.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, _construct_mapping)
_StrictLoader.add_constructor("tag:yaml.org,2002:int", _construct_number)
_StrictLoader.add_constructor("tag:yaml.org,2002:float", _construct_number)


def load_yaml(text: str) -> object:
    """Parse a document without aliases or repeated keys, or raise `yaml.YAMLError`."""
    nodes = 0
    for event in yaml.parse(text, Loader=yaml.CSafeLoader):
        nodes += isinstance(event, yaml.NodeEvent)
        if nodes > MAX_YAML_NODES:
            raise yaml.YAMLError(f"it has more than {MAX_YAML_NODES} keys and values; remove some")
        if isinstance(event, yaml.AliasEvent):  # Nested aliases can expand a few lines to gigabytes.
            raise yaml.YAMLError("YAML aliases are not allowed; write the value out in full")
    return yaml.load(text, Loader=_StrictLoader)  # noqa: S506  # a CSafeLoader
