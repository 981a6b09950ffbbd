package main

import (
	"context"

	quorumq "quorumq.io/client"
)

var scheduleOperations = map[string]operation{
	"schedules.create": func(ctx context.Context, c *command) (any, error) {
		schedule := quorumq.Schedule{
			ID: c.ScheduleID, Topic: c.Topic, Queue: c.Queue, Message: c.Record.message(),
			Period: duration(c.PeriodMs), Repeat: c.Repeat, Cron: c.Cron, TimeZone: c.TimeZone,
		}
		if c.DelayMs != nil {
			schedule.Delay = duration(*c.DelayMs)
		}
		if c.CatchUpMs != nil {
			schedule.CatchUp = new(duration(*c.CatchUpMs))
		}
		return protoResult(c.schedules().Create(ctx, schedule))
	},
	"schedules.list": func(ctx context.Context, c *command) (any, error) {
		schedules, err := c.schedules().List(ctx, &quorumq.ListSchedulesOptions{
			Prefix: c.Prefix, Topic: c.Topic, Queue: c.Queue, OnlyBlocked: c.OnlyBlocked, WithRecords: c.WithRecords,
		})
		return object{"schedules": each(schedules, protoJSON)}, err
	},
	"schedules.cancel": func(ctx context.Context, c *command) (any, error) {
		existed, err := c.schedules().Cancel(ctx, c.ScheduleID)
		return object{"existed": existed}, err
	},
}

func (c *command) schedules() quorumq.Schedules { return c.client().Schedules(c.Namespace) }
