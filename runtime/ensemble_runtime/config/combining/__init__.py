"""The settings that combine the members' outputs: the rule and its traits, cascades and stacking."""
