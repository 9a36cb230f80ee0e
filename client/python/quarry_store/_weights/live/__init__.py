"""Makes an engine load its weights from Quarry, and follow their versions.

`follower` runs in the server's front end, and `stage` in each rank. The other files connect them to one engine.
`adapters` does the same for LoRA adapters.
"""
