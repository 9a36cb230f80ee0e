"""A server calls neither of these."""

HTML = display = None
