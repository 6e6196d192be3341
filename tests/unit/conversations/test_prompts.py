"""How a turn's data reads in a prompt."""

import pytest

from zmqagents.conversations.prompts import prompt_texts


@pytest.mark.parametrize(("data", "texts"), [(None, []), (0, ["0"]), ("東京\ud83d", ['"東京\\ud83d"'])])
def test_data_is_json_that_a_client_can_encode(data, texts):
    assert prompt_texts("", data) == texts
