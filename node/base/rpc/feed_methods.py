"""Defines the RPCs of node.v1.FeedService, with which a standby follows its source."""

from __future__ import annotations

from node.base.rpc.backup_methods import unary_method
from node.v1 import mirror_feed_pb2 as pb
from quorumq.channel import Kind, method

_FEED = "FeedService"

ATTACH = unary_method(pb.AttachRequest, pb.AttachResponse, _FEED)
READ_CATALOG = unary_method(pb.ReadCatalogRequest, pb.ReadCatalogResponse, _FEED)
DESCRIBE_FORKS = unary_method(pb.DescribeForksRequest, pb.DescribeForksResponse, _FEED)
FOLLOW = method(f"/node.v1.{_FEED}/Follow", Kind.BIDI_STREAM, pb.FollowRequest, pb.FollowResponse)
FORWARDED_FOLLOW = method(
    "/node.v1.Internal/Follow", Kind.BIDI_STREAM, pb.FollowRequest, pb.FollowResponse
)
