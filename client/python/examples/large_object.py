"""Saves a large object piece by piece, waits for its upload, and reads back a range and then all of it.

Start `quarry up`, export the QUARRY_CLUSTER that it prints, and run `python large_object.py`.
"""

import quarry_store

KEY = "step-100/model.bin"
MIB = 1 << 20


def main() -> None:
    with quarry_store.connect() as client:
        # The default origin is a folder of the cluster. `overwrite` lets a second run replace the object.
        objects = client.create_objects("example-objects", overwrite=True, exist_ok=True)

        # The object appears whole at the end of the block. An exception discards it.
        with objects.create(KEY) as file:
            for layer in range(24):
                file.write(bytes([layer]) * MIB)

        # The object is now on the disks of two nodes, and its upload continues in the background.
        [stat] = objects.persist(KEY)
        print(f"{stat.key} is {stat.state}")

        print("layer 17 begins with", objects.get(KEY, 17 * MIB, 17 * MIB + 2))

        # A stream needs little memory, whatever the size of the object.
        print("read", sum(len(chunk) for chunk in objects.stream(KEY)), "bytes")


if __name__ == "__main__":
    main()
