"""What all handles share: settings, connections, calls and their buffers."""
