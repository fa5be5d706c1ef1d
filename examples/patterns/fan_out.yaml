name: fan_out
jobs:
  invoices: {run: "task:fan_out.list_invoices"}
  charge: {run: "task:fan_out.charge", for_each: invoices}
  total: {run: "task:fan_out.add_up", needs: [charge]}
