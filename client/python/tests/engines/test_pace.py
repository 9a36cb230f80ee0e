"""The estimates by which an adapter chooses between loading and computing."""

from quarry_store._kv.pace import ComputeRate, LoadRate
from quarry_store._kv.recent import RecentNames


def test_overlapping_computations_count_their_time_once_and_idle_time_never() -> None:
    rate = ComputeRate()
    rate.begin(0, "short", 10)
    rate.end(5, "short")
    assert rate.seconds(1000) is None
    rate.begin(10, "a", 1000)
    rate.begin(10.5, "b", 1000)
    rate.end(11, "a")
    rate.end(12, "b")
    assert rate.seconds(3000) == 3


def test_a_load_is_judged_after_a_quarter_of_the_time_of_computing() -> None:
    rate = LoadRate()
    rate.observe(100, 0, is_loading=True)
    rate.observe(101, 10, is_loading=True)
    assert [rate.exceeds(101, 41, 4), rate.exceeds(101, 40, 4), rate.exceeds(101, 1000, 5)] == [True, False, False]


def test_long_steps_do_not_make_loads_look_slow() -> None:
    rate = LoadRate()
    rate.observe(100, 0, is_loading=True)
    rate.observe(110, 10, is_loading=False)
    assert not rate.exceeds(110, 10, 1)


def test_a_slow_cluster_gets_another_try_after_four_times_its_last_load() -> None:
    rate = LoadRate()
    for second, is_loading in [(100, True), (101, True), (102, False)]:
        rate.observe(second, 0, is_loading=is_loading)
    assert [rate.exceeds(110, 1, 1), rate.exceeds(111, 1, 1)] == [True, False]
    rate.observe(111, 0, is_loading=True)
    assert not rate.exceeds(111, 1, 1)


def test_a_stall_before_an_idle_time_costs_no_hit_after_it() -> None:
    rate = LoadRate()
    for second, is_loading in [(100, True), (101, True), (700, False)]:
        rate.observe(second, 0, is_loading=is_loading)
    assert not rate.exceeds(700, 1, 1)


def test_a_name_in_constant_use_is_still_due_once_per_period() -> None:
    recent = RecentNames(2)
    assert [second for second in range(6) if recent.add(second, [b"name"])] == [0, 2, 4]
