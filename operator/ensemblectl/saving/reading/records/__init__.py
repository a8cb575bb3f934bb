"""The parts of records and results that no tensor holds, and that therefore travel as JSON.

Flat columns and rectangular arrays stay tensors. `value_types` records the Python types of the other columns, from
which `examples` derives what clients see. `plain_results` holds any result of the combine function, and `polars_data`
adapts code for Polars. This package runs no ensemble, so every other module of `saving` may import it.
"""
