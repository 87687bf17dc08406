"""Works around a fault of Schemathesis 4.32.

To generate invalid requests, it mutates a schema, and discards mutations that no value satisfies.
Within a recursive schema, such as a vault query's criteria, it reports them as errors instead.
Errors in the schemas that the node publishes are still reported.
"""

from schemathesis.core.errors import InvalidSchema
from schemathesis.specs.openapi import negative

negative.DECLINED += (InvalidSchema,)
