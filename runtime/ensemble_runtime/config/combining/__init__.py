"""How the members' outputs become one: the rule and its traits, cascades and stacking."""
