"""An approval together with the findings that it is about."""

from runlane.bridge.bus.audit import StepIdentity
from runlane.core.read_models import described, get_values, read_model
from runlane.db.connection import Connection
from runlane.inventory.lists.named_findings import NamedFinding, find_named_findings
from runlane.registry.runs.approvals import Approval, get_approval


@read_model
class ApprovalDetail(Approval):
    """The facts that an approver decides on."""

    findings: list[NamedFinding] = described(
        "Up to 20 findings whose IDs are in the input, as they are now. Empty without `inventory:read`."
    )


async def get_approval_detail(conn: Connection, ref: StepIdentity, *, with_findings: bool) -> ApprovalDetail:
    """Return what an approval covers. Raises the errors of `get_approval`."""
    approval = await get_approval(conn, ref)
    findings = await find_named_findings(conn, ref.workspace_id, approval.input) if with_findings else []
    return ApprovalDetail(**get_values(approval), findings=findings)
