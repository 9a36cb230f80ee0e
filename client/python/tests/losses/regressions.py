"""The histories in which the search has found a loss, cut down to the steps that matter.

The seeds in the comments find these losses at commit c4948504, which handles objects as release 0.2.0 does.
"""

from losses.actions import SHARD, Action, Clear, Copy, Delete, DeleteStep, Move, Save, Sync, Wait, Write
from losses.draws import History
from losses.world import Space

_PLAIN = Space(overwrite=True)
_TWO_STEPS = [Save("url", "a/run/step-1"), Save("url", "a/run/step-2")]
_SYNC_OF_SHARDS = Sync("command", "a/run", "b/run", exclude=".metadata")


def _with_torchs_names(via: str, place: str) -> list[Action]:
    """Only the shards of local saves have the same names in each save."""
    return [Save(via, f"disk/{place}/step-1"), Copy("command", f"disk/{place}", f"{place}/run")]


REGRESSIONS = {
    # Seed 2496.
    "a_move_puts_no_two_sources_on_one_target": History(
        _PLAIN, _PLAIN, [*_TWO_STEPS, Move("fsspec-list", "a/run/step-*", "a/run2")]
    ),
    # Seed 45.
    "a_step_outlives_its_ttl_until_it_has_arrived": History(
        Space("x", ttl=True, slow=True), _PLAIN, [Save("writer", "a/run/step-2", persist_every=2, large=True)]
    ),
    # Seed 5.
    "a_save_without_collectives_is_not_taken_for_none": History(_PLAIN, _PLAIN, [Save("url-ranks", "a/run/step-1")]),
    # Seed 1.
    "a_save_into_subfolders_is_not_taken_for_none": History(_PLAIN, _PLAIN, [Save("url-split", "a/run/step-1")]),
    "a_list_of_folders_is_not_skipped": History(_PLAIN, _PLAIN, [*_TWO_STEPS, Move("fsspec-list", "a/run", "b/run")]),
    "a_copy_puts_no_two_sources_on_one_target": History(
        _PLAIN,
        _PLAIN,
        [Save("writer", "a/run/step-1"), Save("writer", "a/run/step-2"), Copy("fsspec-list", "a/run/step-*", "b/run")],
    ),
    # Seed 237.
    "a_run_does_not_silently_move_to_where_it_expires": History(
        _PLAIN, Space(ttl=True), [*_TWO_STEPS, Move("fsspec", "a/run", "b/run")]
    ),
    "a_sync_does_not_silently_replace_the_shards_in_subfolders": History(
        _PLAIN, _PLAIN, [*_with_torchs_names("url-split", "a"), *_with_torchs_names("url-split", "b"), _SYNC_OF_SHARDS]
    ),
    "a_sync_does_not_silently_replace_the_shards_of_a_marker_in_the_origin": History(
        _PLAIN,
        Space("x", overwrite=True),
        [*_with_torchs_names("url", "a"), *_with_torchs_names("url", "b"), Wait(), Clear("b"), _SYNC_OF_SHARDS],
    ),
    # Seeds 663834369 and 663834543, at commit 7047a739.
    "a_sync_puts_no_marker_beside_the_shards_of_another_save": History(
        _PLAIN,
        _PLAIN,
        [
            *_with_torchs_names("url-ranks", "a"),
            Save("url", "disk/run/step-1"),
            Sync("command", "disk/run", "a/run", delete=True, exclude="*.distcp"),
        ],
    ),
    "a_sync_that_is_not_uploaded_leaves_the_origin_no_marker_without_its_shards": History(
        _PLAIN,
        Space("x", overwrite=True),
        [
            *_TWO_STEPS,
            Save("url", "b/run/step-1"),
            Save("url", "b/run/step-2"),
            Wait(),
            Sync("command", "a/run/step-1", "b/run/step-1", delete=True, never=True),
            Copy("command", "a/run/step-2", "b/run/step-2", never=True),
            Sync("command", "a/run", "b/run", delete=True, never=True),
        ],
    ),
    "a_delete_follows_the_upload_of_a_checkpoint_without_a_marker": History(
        Space("x", slow=True),
        _PLAIN,
        [Write("python", "a/1.ckpt"), Write("python", "a/2.ckpt", large=True), Delete("command", "a/1.ckpt")],
    ),
    # Seed 4159335512, at commit 8a2352de.
    "a_delete_during_an_outage_does_not_silently_leave_the_origins_files": History(
        Space("x", manual=True),
        _PLAIN,
        [
            Save("url", "a/run/step-1"),
            Write("foreign", "a/run/step-1/model.pt"),
            DeleteStep("python", "a/run", 1, outage=True, origin_only=True),
        ],
    ),
    # The oracle once took the hidden step for a lost one.
    "a_save_during_an_outage_leaves_the_origins_step_of_that_name": History(
        Space("x"),
        _PLAIN,
        [Save("writer", "a/run/step-1"), Wait(), Clear("a"), Save("callback", "a/run/step-1", outage=True)],
    ),
    "a_copy_that_is_never_uploaded_leaves_the_origins_step_of_that_name": History(
        Space("x"),
        _PLAIN,
        [
            Save("writer", "b/run/step-1"),
            Copy("command", "b/run", "a/run"),
            Wait(),
            Clear("a"),
            Copy("command", "b/run", "a/run", never=True, ttl=True),
        ],
    ),
    # Seed 3373497904, at commit 8f717ee1.
    "a_save_that_expires_replaces_the_only_uploaded_step": History(
        Space("x", ttl=True, manual=True),
        _PLAIN,
        [Save("writer", "a/run/step-10", persist_every=2), Wait(), Save("url-replace", "a/run/step-10")],
    ),
    # The oracle once blamed the gateway for the order of its caller's requests.
    "an_s3_tool_moves_a_run_into_its_own_subfolder": History(
        _PLAIN,
        _PLAIN,
        [*_TWO_STEPS, Save("url", "a/run/step-2/eval/step-1"), Move("gateway", "a/run", "a/run/step-2/eval")],
    ),
    # Seed 1003767207, at commit 9cebe5e3. The oracle once looked for the folder's files directly in the target.
    "fsspec_moves_a_key_and_the_folder_of_its_name_into_an_existing_folder": History(
        _PLAIN,
        _PLAIN,
        [
            Write("python", "a/data"),
            Write("python", "a/data/weights"),
            Write("python", "a/archive/notes"),
            Move("fsspec", "a/data", "a/archive"),
        ],
    ),
    # The next two are from commit 16153e1f.
    # Seed 3416754356. The oracle once expected the sync to know which save a local shard is from.
    "a_sync_takes_a_local_step_whose_shard_was_replaced_for_a_checkpoint": History(
        _PLAIN,
        _PLAIN,
        [
            Save("url", "a/run/step-1"),
            Save("url", "disk/run/step-1"),
            Copy("command", f"a/run/step-1/{SHARD}", f"disk/run/step-1/{SHARD}"),
            Sync("command", "disk/run/step-1", "a/run/step-1", delete=True),
        ],
    ),
    # Seed 3416754621.
    "a_copy_late_in_an_outage_leaves_the_origins_shards": History(
        Space("x"),
        _PLAIN,
        [
            Save("url", "a/run/step-1"),
            Wait(),
            Clear("a"),
            _SYNC_OF_SHARDS,
            Write("fsspec", "a/run/step-2/__0_0.distcp", outage=True),
            Copy("fsspec", "b/run/step-1", "a/run/step-1", outage=True),
        ],
    ),
}
