from tasks import count_book


def test_pages_are_added_up(runlane_queue):
    count_book.enqueue(["one two", "three"])
    runlane_queue.run_follow_ups()
    assert runlane_queue.attempts[-1].result == 3
