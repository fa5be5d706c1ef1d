"""How the platform's Temporal workers encode and decode payloads and failures."""

from typing import Any, Final

from pydantic import TypeAdapter
from temporalio.converter import (
    CompositePayloadConverter,
    DataConverter,
    DefaultPayloadConverter,
    JSONPlainPayloadConverter,
    JSONTypeConverter,
)

from activities.failures import SafeFailureConverter
from activities.runs import AdvanceInput, RunView

_ADAPTERS: Final[dict[type, TypeAdapter[Any]]] = {hint: TypeAdapter(hint) for hint in (AdvanceInput, RunView)}


class _StepPayloadConverter(JSONTypeConverter):
    """Decodes the payloads of `advance_run` with pydantic. The SDK would inspect their types each time."""

    def to_typed_value(self, hint: type, value: object) -> object:
        adapter = _ADAPTERS.get(hint)
        return adapter.validate_python(value) if adapter else JSONTypeConverter.Unhandled


class _PayloadConverter(CompositePayloadConverter):
    def __init__(self) -> None:
        defaults = DefaultPayloadConverter.default_encoding_payload_converters
        others = [each for each in defaults if not isinstance(each, JSONPlainPayloadConverter)]
        super().__init__(*others, JSONPlainPayloadConverter(custom_type_converters=[_StepPayloadConverter()]))


DATA_CONVERTER: Final = DataConverter(
    payload_converter_class=_PayloadConverter, failure_converter_class=SafeFailureConverter
)
