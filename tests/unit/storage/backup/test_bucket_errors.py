"""An error of a bucket is reported in the service's own words."""

import pytest

from storage.backup.bucket_access import explain


@pytest.mark.parametrize("code", ["AccessDenied", "KMS.DisabledException", "s3:quota-exceeded"])
def test_the_code_and_the_message_are_kept(code):
    error = OSError(f"400 Bad Request: <?xml?>\n<Error><Code>{code}</Code><Message>No.</Message></Error>")
    assert explain(error) == f"{code}: No."
