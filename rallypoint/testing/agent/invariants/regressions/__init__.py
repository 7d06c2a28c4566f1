"""The checks of today's speed and wording. The manual promises neither, so a deliberate change may adjust them."""
