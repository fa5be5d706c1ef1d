"""The format of a workflow's definition: its model and its validator.

`Workflow`, the test runner and the server all read definitions with `parser.parse_definition`. A new option
is a field of the parser's document and a field of the same name in the model. A new kind of step is a
`WorkflowTool`, with its options in `control_options`.
"""
