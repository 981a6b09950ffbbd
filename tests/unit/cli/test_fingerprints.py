"""The fingerprints that released versions have stored on standalone volumes still match."""

from node.definitions.source import DefinitionsSource
from node.definitions.standalone.fingerprints import Fingerprints


def test_an_sns_subscription_has_the_digests_that_0_8_0_has_stored():
    data = b"bindings: [{source: t, queue: q, arguments: {x-sns: subscription}}]"
    content = DefinitionsSource.parse(data, "file").content
    assert Fingerprints("salt").of_file(data, content).items == {
        "a991214a407cf99accd6512e80ca71e5": {
            "62536610b57319b6c1b009178cb927fd": "de3bff4b810a4450cbc3c2bf02f5493c",
            "9c04a706bb94f0bf190624898addf359": "298b6704786c15154b71470ccc9e54fc",
        }
    }
